"""The counts of each method at the admin port, and what the token for monitoring may see of an application."""

from __future__ import annotations

import pytest

from tests.support.http import CHANGES, ROUTES, Admin, started
from txraft import Machine, command, query
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

OPERATOR, MONITOR = {"authorization": "Bearer operator"}, {"authorization": "Bearer monitor"}


class Safe(Machine):
    """A private docstring."""

    texts: dict[str, str]

    @command
    def put(self, key: str, text: str = "private default") -> str:
        self.texts[key] = text
        return text

    @command
    def drop(self, key: str) -> None:
        del self.texts[key]

    @query
    def get(self, key: str) -> str:
        return self.texts[key]


@pytest.fixture
def admins():
    """Three servers. The first has had two commands, of which one failed, and a query."""
    cluster = Cluster(seed=1, machine=lambda: TypedStateMachine(Safe))
    cluster.start()
    for server in cluster.servers.values():
        # Instead of the simulator's wrapper, which still gets all entries.
        server.node.machine = server.machine
    cluster.elect()
    cluster.run(1)
    found = [Admin(cluster, node, b"operator", monitor_token=b"monitor") for node in cluster.running()]
    for method, key, code in (("put", "private key", 200), ("drop", "private typo", 422), ("get", "private key", 200)):
        assert found[0].post("/v1/call", {"method": method, "texts": {"key": key}}, **OPERATOR).code == code
    cluster.run(1)
    return found


def test_each_server_counts_each_command_and_only_its_own_queries(admins):
    for admin, queries in zip(admins, (1, 0, 0), strict=True):
        rows = admin.ask("GET", "/v1/counts", **MONITOR).json["methods"]
        assert {row["name"]: (row["kind"], row["calls"], row["errors"], row["seconds"] > 0) for row in rows} == {
            "put": ("command", 1, 0, True),
            "drop": ("command", 1, 1, True),
            "get": ("query", queries, 0, queries > 0),
        }
        metrics = admin.ask("GET", "/metrics", **MONITOR).text
        for row in rows:
            for key in ("calls", "errors", "seconds"):
                labels = f'{{kind="{row["kind"]}",method="{row["name"]}"}}'
                assert f"txraft_method_{key}_total{labels} {float(row[key])}\n" in metrics


def test_the_token_for_monitoring_gets_no_state_result_argument_or_error_text(admins):
    admin = admins[0]
    for path in ["/", "/application", "/stat", "/metrics", *(route.path for route in ROUTES if route.method == "GET")]:
        answer = admin.ask("GET", path, **MONITOR)
        assert answer.code == 200 and "private" not in answer.text, path
    for path in ("/v1/log?payloads=true", "/stat?payloads=true"):
        assert "private key" in admin.ask("GET", path, **OPERATOR).text
        assert admin.ask("GET", path, **MONITOR).code == 403
    assert {"/v1/methods", "/v1/call", "/v1/watch", "/v1/state", "/v1/state/page", "/v1/sql", "/v1/sql/tables"} <= {
        *CHANGES
    }
    assert {admin.post(path, {}, **MONITOR).code for path in CHANGES} == {403}
    assert {admin.ask("GET", path).code for path in ("/application", "/v1/counts")} == {401}


def test_a_plugin_has_no_counts():
    _, admin = started(size=1)
    assert admin.ask("GET", "/v1/counts").json == {"methods": []}
    assert "txraft_method_" not in admin.ask("GET", "/metrics").text
