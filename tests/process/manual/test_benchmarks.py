"""Some benchmarks still run. Their figures depend on the host, so only counts and the encryption are checked."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile

import pytest

from tests.support.processes import ROOT

pytestmark = pytest.mark.full


@pytest.fixture(autouse=True)
def find_the_benchmarks(monkeypatch):
    """Put the checkout on the path, because the scripts run in temporary directories."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)


def script(name: str) -> list[str]:
    return [sys.executable, "-m", f"benchmarks.{name}"]


def test_the_overload_benchmark_counts_each_command_of_a_batch_whose_leader_is_killed(tmp_path):
    command = [*script("capacity.overload"), "kill", "--seconds=1"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    figures = dict(re.findall(r"^ +(\S.*?)  +(\S.*)$", output, re.MULTILINE))
    assert figures["calls"] == figures["commands that ran once"] == "40"
    assert int(figures["elections"]) >= 1
    assert list(tmp_path.iterdir()) == []


def shortest_run(name: str, *arguments: str) -> str:
    """Return the output of one short turn, and check that it leaves no files."""
    command = [*script(name), "--turns=1", "--seconds=0.05", *arguments]
    with tempfile.TemporaryDirectory() as directory:
        # The user postgres can't enter pytest's own directories.
        os.chmod(directory, 0o755)
        output = subprocess.check_output(command, cwd=directory, text=True)
        assert os.listdir(directory) == []
    return output


@pytest.mark.parametrize(
    "arguments",
    [
        "connect",
        "commands",
        "query --client=twisted",
        "large --client=blocking",
    ],
)
def test_the_encryption_benchmark_gives_the_ratio_and_the_cpu_times_of_both_clusters(arguments):
    output = shortest_run("hot_path.encryption", *arguments.split())
    assert re.findall(r"(\w+) +[\d,]+ calls/s +CPU µs: leader .* follower .* client ", output) == ["TLS", "plain"]
    assert re.search(r"TLS: [\d.]+ times plain", output)


def width_rows(*arguments: str) -> list[str]:
    """Return the names of the rows that have all four figures."""
    output = shortest_run("width", "--scale=0.02", *arguments)
    return re.findall(r"^\| `(\S+)` \|.*(?: [\d.,]+ \|){4}$", output, re.MULTILINE)


def test_the_width_benchmark_prints_the_chosen_rows_of_a_checkout():
    assert width_rows("http-result", "listing", f"--checkout={ROOT}") == ["http-result", "listing"]


def needs(program: str, *modules: str) -> list[pytest.MarkDecorator]:
    is_there = shutil.which(program) and all(map(importlib.util.find_spec, modules))
    is_missing = pytest.mark.skipif(not is_there, reason=f"needs {' and '.join([program, *modules])}")
    return [pytest.mark.full, is_missing]


@pytest.mark.parametrize(
    "subject",
    [
        "calls",
        "connections",
        "plugin",
        "tools",
        pytest.param("data", marks=needs("redis-server", "redis")),
    ],
)
def test_each_row_of_the_width_benchmark_runs(subject):
    code = f"from benchmarks.width.{subject} import ROWS; print(*(row.name for row in ROWS))"
    rows = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert width_rows(*rows) == rows


needs_go_client = pytest.mark.skipif(
    not (shutil.which("go") and os.path.isdir("/usr/share/gocode/src/go.etcd.io")), reason="needs Go and etcd's library"
)


@pytest.mark.parametrize(
    ("arguments", "encrypted"),
    [
        pytest.param("call --alone", {"txraft"}, id="alone"),
        pytest.param("proposal --alone", {"txraft"}, id="plugin"),
        pytest.param("plugin-connections --alone", {"txraft"}, id="plugin's port"),
        pytest.param("order", {"txraft", "Postgres"}, marks=needs("pg_ctlcluster", "asyncpg"), id="Postgres"),
        pytest.param("read", {"txraft", "etcd"}, marks=[*needs("etcd"), needs_go_client], id="etcd"),
    ],
)
def test_a_comparison_with_tls_proves_that_each_side_encrypts(arguments, encrypted):
    output = shortest_run("comparisons.compare", "--tls", *arguments.split())
    assert set(re.findall(r"(\w+) speaks TLSv1", output)) == encrypted
    assert set(re.findall(r"(\w+) +[\d,]+ ops/s", output)) == encrypted


def young_recovery(directory, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [*script("recovery.measure"), *arguments, "--ages=young", "--turns=1"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True)


@pytest.mark.parametrize(
    "workload",
    [
        "bank",
        "quiet",
        "database",
        "packs",
        "plugin",
        "kv",
        pytest.param("etcd", marks=needs("etcd")),
        pytest.param("postgres", marks=needs("pg_ctlcluster", "asyncpg")),
    ],
)
def test_the_recovery_benchmark_measures_each_server_after_both_stops(workload):
    with tempfile.TemporaryDirectory() as directory:
        # The user postgres can't enter pytest's own directories.
        os.chmod(directory, 0o755)
        done = young_recovery(directory, workload)
        assert done.returncode == 0, done.stderr
        assert os.listdir(directory) == []
    assert re.findall(r"(\w+) +answered .* CPU(?: +[\d.]+){3} s +memory(?: +\d+){3} MiB", done.stdout) == [
        "kill",
        "clean",
    ]


def test_the_recovery_benchmark_reuses_kept_data_and_notices_a_wrong_state(tmp_path):
    arguments = "bank", "--stops=kill", "--keep=aged", f"--against={ROOT}"
    first = young_recovery(tmp_path, *arguments)
    assert re.findall(r"(\w+): [\d.]+ times", first.stdout) == ["answered", "CPU", "memory"], first.stderr
    (tmp_path / "aged" / "bank-100-kill" / "balances.json").write_text(str([2] * 100))
    second = young_recovery(tmp_path, *arguments)
    assert (second.returncode, second.stdout) == (1, "")
    assert "but should be [2, " in second.stderr


@pytest.mark.parametrize("workload", ["bank", "plugin", "kv"])
def test_the_quick_ageing_leaves_the_balances_of_real_calls(workload, tmp_path):
    arguments = workload, "--quick", "--ages=1000", "--age-only", "--keep=aged"
    subprocess.run([*script("recovery.measure"), *arguments], cwd=tmp_path, check=True)
    assert (tmp_path / "aged" / f"{workload}-1000-kill" / "balances.json").read_text() == str([10] * 100)


@pytest.mark.parametrize("workload", ["bank", "plugin"])
def test_many_clients_give_each_call_an_entry_and_the_chart_shows_the_recovery(workload, tmp_path):
    pytest.importorskip("matplotlib")
    done = young_recovery(tmp_path, workload, "--clients=8", "--stops=kill", "--figures=figures", "--label=a line")
    assert done.returncode == 0, done.stderr
    assert int(re.findall(r"(\d+) entries", done.stdout)[0]) > 100
    command = [*script("recovery.chart"), "figures", "chart.svg"]
    subprocess.run(command, cwd=tmp_path, check=True)
    assert "a line" in (tmp_path / "chart.svg").read_text()


def test_a_recovery_event_verifies_the_state_and_leaves_only_the_logs(tmp_path):
    command = [*script("recovery.measure"), "--events=crash-all", "--work=1", "--logs=logs"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert re.search(r"answered +[\d.]+ s", output)
    assert "the replicas are equal" in output
    assert sorted(path.name for path in tmp_path.glob("*/*/*")) == ["n1.log", "n2.log", "n3.log"]


@pytest.mark.parametrize("row", ["price", "edit", "plugin", "small"])
def test_a_deployment_row_finishes_its_rollout_and_leaves_only_the_logs(row, tmp_path):
    arguments = row, "--orders=200", "--digest=0.2", "--logs=logs", f"--checkout={ROOT}"
    command = [*script("state.deployments"), *arguments]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    figures = dict(re.findall(r"^ +(\S.*?)  +(\S.*)$", output, re.MULTILINE))
    assert re.fullmatch(r"[1-9]\d*, none is missing", figures["acknowledged orders"])
    assert figures["failed calls"] == "0"
    if row == "plugin":
        assert "digests: " in figures["standby 1 confirmed"]
    else:
        assert figures["lock"] == "held throughout"
    if row == "price":
        assert int(figures["snapshots sent"]) >= 1
    assert sorted(path.name for path in tmp_path.glob("*/*/*")) == ["n1.log", "n2.log", "n3.log", "timeline.log"]


def test_the_sizing_benchmark_finds_the_difference_and_leaves_no_files(tmp_path):
    command = [*script("state.sizing"), "--orders=200", "--deploy", "--limit=60"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert len(re.findall(r"peak memory \(PSS\) +[1-9][\d, ]+ MiB", output)) == 3
    assert re.search(r"difference found +[\d.]+ s", output)
    assert list(tmp_path.iterdir()) == []


def test_the_database_events_copy_a_snapshot_raise_an_alarm_and_leave_no_files(tmp_path):
    events = "scan", "comparison", "snapshot", "starts", "crash", "member", "alarm"
    command = [*script("state.database"), "--mib=1", "--only", *events]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    figures = dict(re.findall(r"^ +(\S.*?)  +(\S.*)$", output, re.MULTILINE))
    assert figures["snapshots received"] == "1"
    assert {"restart of all servers", "until the alarm"} <= set(figures)
    assert not [*tmp_path.iterdir()]


def test_the_benchmark_of_transactions_gives_a_ratio():
    command = [sys.executable, "-m", "benchmarks.hot_path.transactions", "deposit", "order", "--turns=2", "--against=."]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert re.findall(r"(?m)^(\w+) +[\d.]+ times", output) == ["deposit", "order"]


def test_the_benchmark_of_stored_objects_gives_ratios():
    command = [sys.executable, "-m", "benchmarks.hot_path.stored_objects", "--count=2000", "--turns=1"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert re.findall(r"(?m)^(\w+) .* model +[\d.]+ +plain", output) == ["write", "read", "digest"]
