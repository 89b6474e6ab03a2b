"""How examples/deploy/maintenance.py waits for pods. tests/rig/test_kubernetes.py runs it on a real control plane."""

import json
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest
import yaml

from tests.support.containers import DEPLOY
from tests.support.kubectl import load_script


@pytest.mark.parametrize(("step", "old"), [("begin", "!txraft-maintenance"), ("end", "txraft-maintenance")])
def test_a_step_ends_when_the_old_pods_are_gone_and_the_new_ones_run(step, old):
    stateful_set = next(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
    stateful_set["metadata"]["generation"] = 2
    # How many pods are old, and how many run, after each sleep. A pod that is stopping still runs.
    counts = [(3, 3), (1, 3), (0, 2), (0, 3)]

    def answer(words):
        match words:
            case ["create", *_] | ["get", "statefulset", *_]:
                return json.dumps(stateful_set)
            case ["get", "pods", "-l", "app=txraft", "--field-selector=status.phase=Running", *_]:
                return "pod/some\n" * counts[0][1]
            case ["get", "pods", "-l", selector, *_] if selector == f"app=txraft,{old}":
                return "pod/some\n" * counts[0][0]
            # Without the flag, kubectl may wait for a pod's successor to be deleted.
            case ["delete", "pods", "-l", selector, *_, "--wait=false"] if selector == f"app=txraft,{old}":
                return ""
            case ["apply", *_] | ["wait", "statefulset", *_]:
                return ""
        raise AssertionError(words)

    script = load_script("maintenance", step, "kubernetes.yaml")
    script.subprocess = SimpleNamespace(run=lambda line, **_: CompletedProcess(line, 0, answer(line[1:]), ""))
    script.time = SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: counts.pop(0))
    script.main()
    assert counts == [(0, 3)]
