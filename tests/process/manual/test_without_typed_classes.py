"""A plugin needs nothing of typed classes: its servers and tools work if their four packages have been deleted."""

import json
import re
import shutil
import signal
import subprocess
import sys

import pytest

from tests.support.observed import chromium, get
from tests.support.plugin_tutorial import Operator
from tests.support.processes import DEADLINE_S, ROOT, ask, environment, free_base_port, free_ports, wait_until

pytestmark = [pytest.mark.process, pytest.mark.cold]

DELETED = ("typed", "client", "api", "parts")

EMBEDDING = """
import sys, txraft
from txraft_counter.machine import CounterPlugin

rpc, own = sys.argv[1:]
settings = {"servers": "127.0.0.1", "rpc_port": rpc, "counter_port": own, "http_server_port": None}
with txraft.serve(CounterPlugin(), data_dir="data", **settings) as server:
    print(server.node.propose(b"7", timeout=60))
"""

IMPORTING = """
import importlib, pathlib, sys, txraft

root = pathlib.Path(txraft.__file__).parent
assert root.parent == pathlib.Path(sys.argv[1])
for path in root.rglob("*.py"):
    try:
        importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts).removesuffix(".__init__"))
    except ModuleNotFoundError:
        print(path.relative_to(root).as_posix())
"""


@pytest.fixture(scope="module")
def installation(tmp_path_factory):
    directory = tmp_path_factory.mktemp("installation")
    for package in ("txraft", "twisted"):
        shutil.copytree(ROOT / package, directory / package, ignore=shutil.ignore_patterns("dropin.cache"))
    for package in DELETED:
        shutil.rmtree(directory / "txraft" / package)
    return directory


@pytest.fixture
def counter(tmp_path):
    return shutil.copytree(ROOT / "examples" / "counter", tmp_path / "counter")


def output_of(command, directory, installation):
    options = {"cwd": directory, "env": environment(root=installation), "timeout": DEADLINE_S}
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.gate
def test_only_the_tools_for_typed_classes_need_them_to_be_imported(installation, tmp_path):
    failed = output_of([sys.executable, "-c", IMPORTING, str(installation)], tmp_path, installation).split()
    tools = {path if path.endswith("kept_changes.py") else path.rpartition("/")[0] for path in failed}
    assert tools == {"dev/carry_over", "testing/memory", "testing/checks/kept_changes.py"}


@pytest.mark.gate
def test_a_program_embeds_the_server_of_a_plugin(installation, counter):
    assert output_of([sys.executable, "-c", EMBEDDING, *map(str, free_ports(2))], counter, installation) == "7\n"


@pytest.mark.full
def test_the_plugin_tutorial_works_with_the_manhole_raftctl_and_the_dashboard(installation, tmp_path, shell, stack):
    browser = stack.enter_context(chromium(tmp_path / "profile"))
    (directory := tmp_path / "tickets").mkdir()
    operator = Operator(directory, shell, installation)
    stack.callback(operator.kill_the_rest)
    port = int(operator.ports["30000"])

    def says(line, text, status=0):
        done = operator.run(line)
        assert (done.returncode, text in done.stdout) == (status, True), f"$ {line}\n{done.stdout}"

    def look_around():
        says("raftctl health --wait 50s --config third.conf", "Healthy")
        for line, text in [
            ("status", "tickets"),
            ("members", "leader"),
            ("log", "next"),
            ("snapshot", "entry"),
            ("backup tickets.backup", "tickets.backup"),
        ]:
            says(f"raftctl {line} --config third.conf", text)
        for path, selector, text in [
            ("/", "#state", "Healthy"),
            ("/application", "main", "is a plugin"),
            ("/stat?payloads=true", "table", "next"),
        ]:
            browser.get(f"http://127.0.0.1:{port}{path}")
            browser.shows(selector, text)
        # This includes each request that has failed.
        assert [each["message"] for each in browser.get_log("browser") if each["level"] == "SEVERE"] == []
        assert "txraft_term" in get(port, "/metrics")[1]
        assert "/v1/members/add" in json.loads(get(port, "/v1/openapi.json")[1])["paths"]
        assert get(port, "/v1/jobs")[0] == 404

    operator.follow(before_the_stop=look_around)
    wait_until(lambda: not [*directory.glob("*.pid")], "all servers have stopped")
    assert [path.name for path in directory.glob("*.log") if "Traceback" in path.read_text()] == []

    says("raftctl verify first-data", "ok")
    says("raftctl log first-data", "'next'")
    says("twistd raftcore --check-config --config first.conf", "tickets")
    says("raftctl completion bash", "transfer")
    restored = (directory / "third.conf").read_text().replace("third-data", "restored-data")
    (directory / "restored.conf").write_text(restored.replace("tickets_port", "#").replace("=tickets", "=kv"))
    says("raftctl restore tickets.backup --config restored.conf", "a backup of the state machine 'tickets'", status=1)
    (directory / "restored.conf").write_text(restored)
    says("raftctl restore tickets.backup --config restored.conf", "Done")


@pytest.mark.full
def test_dev_runs_and_reloads_a_plugin(installation, tmp_path, shell, stack):
    directory = shutil.copytree(ROOT / "examples" / "tickets", tmp_path / "tickets")
    plugin, output, port = (
        directory / "twisted" / "plugins" / "tickets_plugin.py",
        tmp_path / "output",
        free_base_port(),
    )
    command = shell(f"raftctl dev --machine tickets --reload --base-port {port}")
    options = {
        "stdin": subprocess.DEVNULL,
        "stdout": stack.enter_context(output.open("w")),
        "stderr": subprocess.STDOUT,
    }
    dev = stack.enter_context(subprocess.Popen(command, cwd=directory, env=environment(root=installation), **options))
    stack.callback(dev.send_signal, signal.SIGTERM)

    wait_until(lambda: "The cluster is ready" in output.read_text(), "the cluster is ready")
    assert ask(port, "") == "1"
    plugin.write_text(plugin.read_text().replace("self.last += 1", "self.last += 10"))
    wait_until(lambda: "reloaded in" in output.read_text(), "the reload")
    assert ask(port, "") == "11"


@pytest.mark.full
def test_simulate_passes_a_plugin_and_explains_its_bug(installation, counter, shell):
    command = shell("raftctl simulate --machine counter --seeds 2")
    assert re.search(r"violations +0", output_of(command, counter, installation))
    source = counter / "txraft_counter" / "machine.py"
    source.write_text(source.read_text().replace("assert type(machine.total) is int", "assert machine.total < 100"))
    with pytest.raises(AssertionError, match=r"command b'-?\d+' at index \d+"):
        output_of(command, counter, installation)
