"""Formats for the snapshots of `plugin_shop`, in which equal states may have different bytes."""

from __future__ import annotations

import json
from importlib.metadata import distributions

from tests.support.processes import wait_until

_AS_JSON = "json.dumps(dict(orders=self.orders, {})).encode()"
_FROM_JSON = "json.loads(data)['orders']"

FORMATS = {
    "pickle": ("pickle.dumps(self.orders)", "pickle.loads(data)"),
    "set": ("json.dumps(list(set(self.orders.items()))).encode()", "dict(json.loads(data))"),
    "protobuf map": (
        "Struct(fields={k: Value(string_value=json.dumps(v)) for k, v in self.orders.items()}).SerializeToString()",
        "{k: json.loads(v) for k, v in Struct.FromString(data).items()}",
    ),
    "gzip": (
        "gzip.compress(json.dumps(list(set(self.orders.items()))).encode())",
        "dict(json.loads(gzip.decompress(data)))",
    ),
    "milliseconds": (_AS_JSON.format("at=round(time.time(), 3)"), _FROM_JSON),
    "seconds of a wrong clock": (
        _AS_JSON.format("at=int(time.time()) + 40 * os.environ['RAFT_CONF'].endswith('n3/raft.conf')"),
        _FROM_JSON,
    ),
    "host and process": (_AS_JSON.format("host=socket.gethostname(), pid=os.getpid()"), _FROM_JSON),
}
"""The expression that writes the orders, and the one that reads them from `data`."""

_METHODS = """
import gzip, pickle, socket, time
{imports}

def snapshot(self):
    return [{write}]

def restore(self, chunks):
    data = b"".join(chunks)
    self.orders = dict((name, tuple(each)) for name, each in sorted(({read}).items()))

Book.snapshot, Book.restore = snapshot, restore
"""

QUICK_CHECKS = "from txraft.deploy.replicas import timed_checks\ntimed_checks.DELAY_S = 0.3\n"
"""With these lines in its source, a plugin's tests needn't wait 10 s for each timed check."""

_CALM_POLLS = 8
"""The leader appends a repetition within fewer polls than this."""


def in_format(source, name):
    """Return the source of a `plugin_shop` with the snapshots of one of the `FORMATS`. Protobuf is optional."""
    if name == "protobuf map" and not any(distributions(name="protobuf")):
        name = "set"
    imports = "from google.protobuf.struct_pb2 import Struct, Value" * (name == "protobuf map")
    return source + _METHODS.format(imports=imports, write=FORMATS[name][0], read=FORMATS[name][1])


def _last_command_index(host):
    """Return the index of the host's last command. If its log has been compacted since, return how far."""
    log = json.loads(host.get("/v1/log")[1])
    return max((each["index"] for each in log["entries"] if each["kind"] == "command"), default=log["first_index"] - 1)


def await_timed_checks(cluster):
    """Place an order, and wait until each server has it in a snapshot, and no repetition of the check is under way."""
    hosts = [host for host in cluster.hosts if host.process.poll() is None]

    def statuses():
        return [json.loads(host.get("/v1/status")[1]) for host in hosts]

    cluster.order(1)
    # Not the applied index: a check may follow the order at once, and no snapshot has the reports after that check.
    index, seen = max(map(_last_command_index, hosts)), []

    def is_calm():
        found = statuses()
        is_saved = all(each["snapshots"]["index"] >= index and not each["snapshots"]["taking"]["way"] for each in found)
        seen.append({each["last_index"] for each in found} if is_saved else None)
        return is_saved and seen[-_CALM_POLLS:] == [seen[-1]] * _CALM_POLLS

    wait_until(is_calm, "the timed checks have ended")
