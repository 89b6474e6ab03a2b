"""The keys that a plugin declares are checked and explained like the server's own."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.testing import MemoryReactorClock

from txraft.errors import CannotStart
from txraft.frontend import Host, LineConnection, Plugin
from txraft.frontend.options import MILLISECONDS, PORT, TEXT, Key
from txraft.kv.plugin import KeyValuePlugin
from txraft.kv.store.machine import KeyValueMachine
from txraft.server.assembly import make_server
from txraft.server.plan import make_plan
from txraft.server.tap import Options, check


class Acme(Plugin):
    name = "acme"
    description = "an example"
    keys = {
        "acme_port": Key(PORT, "8901", "Port for clients."),
        "acme_wait": Key(MILLISECONDS, "5s", "How long to wait."),
        "acme_token": Key(TEXT, None, "A secret."),
    }

    def build(self, options: dict[str, str]) -> Any:
        return KeyValueMachine()

    def front_end(self, host: Host, machine: Any, options: dict[str, str]) -> None:
        host.listen(LineConnection, port=self.parse(options)["acme_port"])


plugin = Acme()


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def problems(*settings: str, served: Any = plugin) -> list[str]:
    with pytest.raises(CannotStart) as caught:
        make_server(make_plan(None, settings, served), MemoryReactorClock())
    return str(caught.value).splitlines()


def test_each_wrong_key_gets_a_line_with_its_place() -> None:
    assert problems("acme_prot=1", "acme_port=0", "acm_wait=1") == [
        "--set acme_prot: unknown key acme_prot; did you mean acme_port?",
        "--set acme_port: acme_port=0 is not a port; use 1 to 65535",
        "--set acm_wait: unknown key acm_wait; did you mean acme_wait?",
    ]


def test_a_key_that_is_not_set_has_its_default() -> None:
    assert plugin.parse({"acme_port": "7"}) == {"acme_port": 7, "acme_wait": 5000, "acme_token": None}


def test_the_check_shows_values_as_understood_and_warnings_but_no_secret() -> None:
    text = "\n".join(check(make_plan(None, ["acme_wait=2", "acme_token=hunter2"], plugin)))
    assert "acme_wait=2ms " in text
    assert "acme_wait=2 means 2 milliseconds" in text
    assert "hunter2" not in text


def test_a_plugin_without_keys_gets_all_that_have_its_name() -> None:
    plain = type("Plain", (Acme,), {"keys": None})()
    assert make_plan(None, ["acme_anything=1"], plain).config.machine_options == {"acme_anything": "1"}


@pytest.mark.parametrize(
    "keys",
    [
        {"port": Key(PORT, "1", "")},
        {"acme_port": "8901"},
        {"acme_port": Key(int, "8901", "")},
        {"acme_port": Key(PORT, 8901, "")},
    ],
)
def test_a_wrong_declaration_is_explained(keys: Any) -> None:
    [problem] = problems(served=type("Wrong", (Acme,), {"keys": keys})())
    assert f"the plugin acme can't declare {min(keys)}" in problem


def test_the_port_must_differ_from_the_servers_own() -> None:
    [problem] = problems("acme_port=29922")
    assert "acme_port=29922 and rpc_port=29922 are the same port" in problem


def test_list_keys_explains_them(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        Options().parseOptions(["--set", f"state_machine={__name__}:plugin", "--list-keys"])
    printed = capsys.readouterr().out
    assert "# Port for clients.\n# A port from 1 to 65535. Default: 8901\n#acme_port=8901\n" in printed
    assert "#rpc_port=29922\n" in printed
    assert "#kv_port" not in printed


class OwnService(KeyValuePlugin):
    calls = 0

    def service(self, node: Any, machine: Any, options: dict[str, str]) -> object:
        self.calls += 1
        return super().service(node, machine, options)


def test_a_plugin_with_its_own_service_is_asked_only_on_the_installed_reactor() -> None:
    from twisted.internet import reactor

    own = OwnService()
    assert make_server(make_plan(None, (), own), MemoryReactorClock()).node.logins is None
    assert make_server(make_plan(None, (), own), reactor).node.logins is not None
    assert own.calls == 1


@pytest.mark.parametrize(("settings", "is_open"), [((), False), (("kv_port=8878",), True)])
def test_on_another_reactor_kv_listens_only_if_its_port_is_set(settings: tuple[str, ...], is_open: bool) -> None:
    server = make_server(make_plan(None, settings, KeyValuePlugin()), MemoryReactorClock())
    assert (server.node.logins is not None) is is_open
