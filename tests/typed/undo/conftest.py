import pytest

from tests.support.typed_log import Log
from txraft.core.levels import CURRENT
from txraft.testing import InMemory


@pytest.fixture(params=["replica", "in memory", "plain", "unbound"])
def run(request):
    """Return a function that takes a class, and returns a machine and a function that calls one of its methods."""

    def start(kind):
        if request.param == "replica":
            log = Log.of_level(CURRENT, kind)
            return log.replica.machine, lambda name, *args: _call(log, getattr(kind, name), args)
        if request.param == "in memory":
            memory = InMemory(kind)
            request.addfinalizer((client := memory.connect()).close)
            return memory.machine, lambda name, *args: getattr(client, name)(*args)
        machine = kind()
        if request.param == "plain":
            return machine, lambda name, *args: getattr(machine, name)(*args)
        return machine, lambda name, *args: getattr(kind, name)(machine, *args)

    return start


def _call(log, method, args):
    return (log.ask if method.txraft_kind == "query" else log.call)(method, *args)
