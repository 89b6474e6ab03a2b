"""The decisions of examples/deploy/rollout.py. test_deploy_examples.py runs it with real servers."""

import json
from subprocess import CompletedProcess

import attrs
import pytest

from tests.support.kubectl import Kubectl
from txraft import reason_codes
from txraft.monitoring.verdict import DEGRADED, HEALTHY, UNAVAILABLE, Problem, Verdict

ALL = ["txraft-2", "txraft-1", "txraft-0"]


class Pods(Kubectl):
    def __init__(self):
        super().__init__()
        self.unready, self.crashed, self.cut_off, self.down, self.learners = set(), set(), set(), set(), set()
        self.problems, self.migrates_until_s, self.failed = [], 0, set()
        self.replace = lambda name: None

    def is_ready(self, name):
        return name not in self.unready

    def report(self, name, code, is_out=True):
        self.problems.append(Problem(code, code, "", (f"{name}.txraft:29922",), is_out))

    def execute(self, name, command):
        if name in self.crashed:
            return CompletedProcess(command, 1, "", "container not found")
        state = UNAVAILABLE if name in self.cut_off else DEGRADED if self.problems else HEALTHY
        servers = [
            {
                "server_id": f"{each}.txraft:29922",
                "role": "learner" if each in self.learners else "voter",
                "state": "down" if each in self.down else "up",
                "code_failed": each in self.failed,
            }
            for each in ALL
        ]
        migration = "It runs." if self.now_s < self.migrates_until_s else ""
        health = {
            "verdict": attrs.asdict(Verdict(state, state, "", 0, (*self.problems,), migration)),
            "servers": servers,
        }
        return CompletedProcess(command, int(state != HEALTHY), json.dumps(health), "")


@pytest.fixture
def pods():
    return Pods()


def test_each_pod_is_replaced_once_and_learners_come_first(pods):
    pods.learners.add("txraft-1")
    pods.roll_out()
    pods.roll_out()
    assert pods.deleted == ["txraft-1", "txraft-2", "txraft-0"]


def test_no_other_pod_is_deleted_while_one_takes_long_to_stop(pods):
    stopped = []
    pods.stop_s, pods.replace = 300, lambda name: stopped.append([*pods.deleted])
    pods.roll_out()
    assert stopped == [ALL[:1], ALL[:2], ALL]


FAULTS = {
    "not ready": lambda pods, name: pods.unready.add(name),
    "crashed": lambda pods, name: pods.crashed.add(name),
    "cut off": lambda pods, name: pods.cut_off.add(name),
    "down": lambda pods, name: pods.down.add(name),
    "full disk": lambda pods, name: pods.report(name, reason_codes.DISK_FULL),
    "no link": lambda pods, name: pods.report(name, reason_codes.LINK_DOWN, is_out=False),
    "missing": lambda pods, name: pods.pods.pop(name),
    "evicted": lambda pods, name: pods.pods[name].update(deletionTimestamp="now"),
}


@pytest.mark.gate
@pytest.mark.parametrize("fault", FAULTS)
def test_no_other_pod_is_deleted_while_one_is_out(pods, fault, capsys):
    FAULTS[fault](pods, "txraft-0")
    with pytest.raises(SystemExit, match="Gave up"):
        pods.roll_out()
    assert {*pods.deleted} <= {"txraft-0"}
    assert "Waiting for txraft-0" in capsys.readouterr().out


@pytest.mark.gate
def test_a_pod_that_is_ready_only_for_moments_stops_the_rollout(pods):
    period_s = pods.stateful_set["spec"]["minReadySeconds"]
    pods.is_ready = lambda name: name not in pods.deleted or pods.now_s % period_s > 0
    with pytest.raises(SystemExit, match="Gave up"):
        pods.roll_out()
    assert pods.deleted == ["txraft-2"]


def test_an_image_that_does_not_start_costs_one_pod_and_can_be_rolled_back(pods):
    pods.replace = pods.crashed.add
    with pytest.raises(SystemExit, match="Gave up"):
        pods.roll_out()
    pods.replace, pods.stateful_set["status"]["updateRevision"] = pods.crashed.remove, "old"
    pods.roll_out()
    assert pods.deleted == ["txraft-2", "txraft-2"]


def test_the_rollout_passes_standbys_that_are_not_ready_before_the_switch(pods):
    def replace(name):
        pods.unready.add(name)
        pods.report(name, reason_codes.CODE_DIFFERS)
        if pods.deleted == ALL:
            pods.unready, pods.problems = set(), []

    pods.replace = replace
    pods.roll_out()
    assert pods.deleted == ALL


@pytest.mark.parametrize("code", [reason_codes.STANDBY_BUG, reason_codes.CODE_DIFFERS])
def test_a_bug_on_the_standbys_stops_the_rollout_but_not_the_rollback(pods, code):
    def fail_both(_):
        for name in ALL[:2] if len(pods.deleted) == 2 else ():
            pods.report(name, code)
            pods.unready.add(name)
            pods.failed |= {name} if code == reason_codes.CODE_DIFFERS else set()

    def repair(name):
        pods.failed.discard(name)
        pods.unready.discard(name)
        pods.problems = [each for each in pods.problems if not each.server_ids[0].startswith(name)]

    pods.replace = fail_both
    with pytest.raises(SystemExit, match=f"Stopped: {code}"):
        pods.roll_out()
    assert pods.deleted == ALL[:2]
    pods.replace, pods.stateful_set["status"]["updateRevision"] = repair, "old"
    pods.roll_out()
    assert pods.deleted == ALL[:2] * 2


def test_a_fix_replaces_the_pods_with_a_bug_before_the_last_good_pod(pods):
    for name in ALL[1:]:
        pods.report(name, reason_codes.STANDBY_BUG)
    pods.replace = lambda name: pods.problems and pods.problems.pop(0)
    pods.roll_out()
    assert pods.deleted == [*ALL[1:], ALL[0]]


@pytest.mark.parametrize("count", [1, 3])
def test_the_rollout_neither_interrupts_a_migration_nor_ends_before_it(pods, count, capsys):
    def replace(name):
        assert pods.now_s >= pods.migrates_until_s
        if len(pods.deleted) == count:
            pods.migrates_until_s = pods.now_s + 300

    pods.replace = replace
    pods.roll_out()
    assert pods.deleted == ALL and pods.now_s >= pods.migrates_until_s
    assert "Waiting for txraft: It runs." in capsys.readouterr().out


def test_a_warning_lets_new_code_in_but_the_end_must_be_healthy(pods):
    pods.report("txraft-0", reason_codes.TIMER_FAILED, is_out=False)
    with pytest.raises(SystemExit, match="Gave up"):
        pods.roll_out()
    assert pods.deleted == ALL


@pytest.mark.parametrize("count", [1, 3])
def test_the_rollout_stops_when_a_pod_has_come_back_empty(pods, count):
    def replace(name):
        if len(pods.deleted) == count:
            pods.report(name, reason_codes.RECENTLY_REPLACED, is_out=False)

    pods.replace = replace
    for _ in range(2):
        with pytest.raises(SystemExit, match="Stopped"):
            pods.roll_out()
    assert pods.deleted == ALL[:count]


@pytest.mark.gate
@pytest.mark.parametrize("stdout", ["", json.dumps({"error": {"message": "refused"}}, indent=2)], ids=["none", "json"])
def test_a_starting_pod_gets_one_line_of_progress(pods, stdout, capsys):
    starting, execute = CompletedProcess([], 1, stdout, "refused\ncommand terminated\n"), pods.execute
    pods.execute = lambda name, command: starting if name in pods.deleted else execute(name, command)
    with pytest.raises(SystemExit, match="Gave up"):
        pods.roll_out()
    assert capsys.readouterr().out == "Replacing txraft-2\nWaiting for txraft-2: no answer yet (refused)\n"


def test_a_change_that_the_controller_has_not_seen_is_not_finished(pods):
    pods.stateful_set["status"] = {"observedGeneration": 1, "updateRevision": "old"}
    with pytest.raises(SystemExit, match="Gave up"):
        pods.roll_out()


def test_the_script_does_not_compete_with_a_rolling_update(pods):
    pods.stateful_set["spec"]["updateStrategy"]["type"] = "RollingUpdate"
    with pytest.raises(SystemExit, match="set updateStrategy"):
        pods.roll_out()
    assert pods.deleted == []
