"""Servers, commands and programs load only what they use. Imports are most of their time to start."""

import json
import re
import shutil
import signal
import sys
import urllib.error
import urllib.request

import pytest

from tests.support.processes import ROOT, ask, free_ports, run, started, wait_until

pytestmark = [pytest.mark.process, pytest.mark.gate, pytest.mark.cold]

RUN = "from twisted.scripts.twistd import run; run()"
TELLS_MODULES = f"""
import os, pathlib, signal, sys
def tell(*_):
    pathlib.Path("writing").write_text(" ".join(sys.modules))
    os.rename("writing", "modules")
signal.signal(signal.SIGUSR2, tell)
{RUN}
"""
TELLS_AT_EXIT = (
    'import atexit, pathlib, sys; atexit.register(lambda: pathlib.Path("modules").write_text(" ".join(sys.modules)))'
)
NEEDLESS = """
automat lupa prometheus_client treq shtab twisted.conch twisted.web.client
txraft.admin.manhole txraft.client txraft.dev txraft.net.tls txraft.parts txraft.testing
"""
NEEDLESS_FOR_KV = f"{NEEDLESS} txraft.typed"
NEEDLESS_FOR_PLUGIN = f"{NEEDLESS} txraft.api txraft.kv.server txraft.kv.store.machine txraft.typed"
MODEL = "txraft.client txraft.parts.jobs.state txraft.parts.locks.state txraft.typed.model.machine"


@pytest.fixture(autouse=True, scope="module")
def _cache_of_plugins(tmp_path_factory):
    """Twisted imports all plugins if their cache is missing or old."""
    run([sys.executable, "-c", RUN, "raftcore", "--list-state-machines"], tmp_path_factory.mktemp("cache"))


def configure(directory, machine, has_admin=True):
    """Write the raft.conf of one server, beside the example of that name. Return its clients' and its admin port."""
    rpc_port, port, admin_port = free_ports(3)
    if machine != "kv":
        shutil.copytree(ROOT / "examples" / machine, directory, dirs_exist_ok=True)
    (directory / "raft.conf").write_text(
        f"servers=127.0.0.1\nstate_machine={machine}\nrpc_port={rpc_port}\n{machine}_port={port}\n"
        f"http_server_port={admin_port if has_admin else 'off'}\n"
    )
    return port, admin_port


def serving(directory):
    return started([sys.executable, "-c", TELLS_MODULES, "-n", "--pidfile=", "raftcore"], directory)


def modules_of_server(server, directory):
    (path := directory / "modules").unlink(missing_ok=True)
    server.send_signal(signal.SIGUSR2)
    wait_until(path.exists, "the list of modules")
    return {*path.read_text().split()}


def modules_after(program, directory, *arguments):
    result = run([sys.executable, "-c", f"{TELLS_AT_EXIT}\n{program}", *arguments], directory)
    assert result.returncode == 0, result.stderr
    return {*(directory / "modules").read_text().split()}


def ours(loaded):
    return {name for name in loaded if name.partition(".")[0] == "txraft"}


def check(loaded, needless):
    assert {*needless.split()} & loaded == set()
    assert "txraft" in loaded


@pytest.mark.parametrize("has_admin", [True, False])
def test_a_plain_server_has_not_loaded_what_it_does_not_use(has_admin, tmp_path):
    port, _ = configure(tmp_path, "kv", has_admin)
    with serving(tmp_path) as server:
        wait_until(lambda: "OK" in ask(port, "SET colour red"), "a write")
        loaded = modules_of_server(server, tmp_path)
    assert "txraft.kv.server.protocol" in loaded
    check(loaded, NEEDLESS_FOR_KV + ("" if has_admin else " twisted.web txraft.admin.http"))


def test_the_server_of_a_plugin_loads_no_other_machine_even_for_an_operator(tmp_path):
    port, admin_port = configure(tmp_path, "counter")

    def answer(path, body=None):
        request = urllib.request.Request(
            f"http://127.0.0.1:{admin_port}{path}",
            body and json.dumps(body).encode(),
            {"Content-Type": "application/json"},
        )
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10) as response:
                return response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.read().decode()

    with serving(tmp_path) as server:
        wait_until(lambda: ask(port, "?") == "0", "a read")
        loaded = modules_of_server(server, tmp_path)
        assert ask(port, "4711") == "4711"
        assert '"4711"' in answer("/v1/log?payloads=true")
        assert ours(modules_of_server(server, tmp_path)) == ours(loaded)
        # The routes of a typed class exist on every server, but their answers need nothing else of it.
        assert "has no jobs" in answer("/v1/jobs/retry", {"ids": [1]})
        assert "has no Database" in answer("/v1/sql", {"sql": "SELECT 1"})
        assert "is not a txraft.Machine" in answer("/v1/call", {"method": "add"})
        assert "/v1/locks/once" in answer("/v1/openapi.json")
        added = ours(modules_of_server(server, tmp_path)) - ours(loaded)
    packages = {"txraft.typed", "txraft.parts", *(f"txraft.parts.{name}" for name in ("database", "jobs", "locks"))}
    assert {name for name in added if not re.match(r"txraft\.(typed|parts)[.\w]*\.admin\b", name)} == packages
    check(loaded, NEEDLESS_FOR_PLUGIN)


@pytest.mark.parametrize(
    ("machine", "needless"),
    [("kv", NEEDLESS_FOR_KV), ("counter", NEEDLESS_FOR_PLUGIN)],
    ids=["kv", "counter"],
)
def test_check_config_loads_typed_machines_only_for_a_class(machine, needless, tmp_path):
    configure(tmp_path, machine)
    check(modules_after(RUN, tmp_path, "raftcore", "--check-config"), needless)


def test_the_trial_import_of_a_plugin_loads_no_node(tmp_path):
    configure(tmp_path, "counter")
    loaded = modules_after("import txraft.user_code.tracer, txraft_counter.machine", tmp_path)
    check(loaded, "google.protobuf txraft.core.raft txraft.deploy txraft.node.node txraft.storage txraft.typed")


def test_raftctl_status_loads_no_server(tmp_path):
    port, _ = configure(tmp_path, "kv")
    with serving(tmp_path):
        wait_until(lambda: "OK" in ask(port, "SET colour red"), "a write")
        loaded = modules_after("from txraft.admin.cli.raftctl import main; sys.exit(main())", tmp_path, "status")
    check(loaded, "msgspec txraft.core.messages txraft.interfaces txraft.node txraft.storage txraft.typed")


@pytest.mark.parametrize("command", ["jobs", "lock", "sql"])
def test_the_command_for_a_part_loads_neither_that_part_nor_a_server(command, tmp_path):
    program = f"from txraft.admin.cli.raftctl import make_parser; make_parser([{command!r}])"
    check(modules_after(program, tmp_path), f"{MODEL} txraft.node txraft.storage")


def test_the_first_part_that_a_program_names_loads_all_others(tmp_path):
    """A command that names a further part must not import anything."""
    program = "import txraft.parts; txraft.parts.Database; assert {'Jobs', 'Slot'} <= {*vars(txraft.parts)}"
    check(modules_after(program, tmp_path), "txraft.client txraft.parts.jobs.working")


def test_help_lists_the_parts_before_they_are_loaded(tmp_path):
    program = "import txraft.parts; assert {'Database', 'Jobs', 'Locks'} <= {*dir(txraft.parts)}"
    check(modules_after(program, tmp_path), MODEL)


def test_the_type_hints_of_an_embedded_server_can_be_evaluated_without_typed_classes(tmp_path):
    program = "import txraft, typing; [*map(typing.get_type_hints, [txraft.serve, txraft.RaftService.__init__])]"
    check(modules_after(program, tmp_path), "txraft.client txraft.typed")


def test_in_memory_loads_neither_the_simulator_nor_a_server(tmp_path):
    loaded = modules_after("from txraft.testing import InMemory", tmp_path)
    check(
        loaded,
        "google.protobuf twisted.internet.tcp txraft.deploy txraft.node.node txraft.storage txraft.testing.world",
    )


def test_a_server_has_loaded_the_names_that_a_plugin_may_import_later(tmp_path):
    program = """
import txraft.server.assembly
loaded = {*sys.modules}
from txraft.frontend import *
from txraft.node import *
assert {*sys.modules} == loaded
"""
    assert "txraft.node.node" in modules_after(program, tmp_path)


@pytest.mark.parametrize(("setting", "is_frozen"), [("", True), ("no", False)])
def test_the_modules_of_a_server_are_frozen_unless_the_key_forbids_it(setting, is_frozen, tmp_path):
    configure(tmp_path, "kv")
    program = f"""
import gc
from twisted.scripts.twistd import ServerOptions
from txraft.server.tap import makeService
(options := ServerOptions()).parseOptions(["raftcore", "--set", "gc_freeze={setting}"])
makeService(options.subOptions)
assert any(each is makeService for each in gc.get_objects()) != {is_frozen}
"""
    assert "txraft.server.assembly" in modules_after(program, tmp_path)
