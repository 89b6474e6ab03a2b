"""A mock of kubectl and of a StatefulSet's controller, for examples/deploy/rollout.py."""

from __future__ import annotations

import importlib.util
import json
import math
import subprocess
from types import SimpleNamespace

import yaml

from tests.support.containers import DEPLOY


def load_script(name, *arguments):
    """Return a new module for a script of examples/deploy, which sees this command line."""
    spec = importlib.util.spec_from_file_location(name, DEPLOY / f"{name}.py")
    spec.loader.exec_module(script := importlib.util.module_from_spec(spec))
    script.sys = SimpleNamespace(argv=[f"{name}.py", *arguments], exit=script.sys.exit)
    return script


class Kubectl:
    """
    All pods begin with an old template. A subclass has `is_ready(name)`, `execute(name, command)` and `replace(name)`.

    :ivar now_s: the script's time, which passes only while it sleeps.
    :ivar stop_s: how long a deleted pod takes to stop.
    """

    stop_s = 0

    def __init__(self):
        self.stateful_set = next(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
        self.stateful_set["metadata"]["generation"] = 2
        self.stateful_set["status"] = {"observedGeneration": 2, "updateRevision": "new"}
        names = [f"txraft-{number}" for number in range(self.stateful_set["spec"]["replicas"])]
        self.pods = {name: {"name": name, "labels": {"controller-revision-hash": "old"}} for name in names}
        self.deleted, self.now_s = [], 0

    def roll_out(self):
        script = load_script("rollout", "-n", "shop")
        script.subprocess = SimpleNamespace(run=self._run)
        script.time = SimpleNamespace(monotonic=lambda: self.now_s, sleep=self.sleep)
        script.main()

    def sleep(self, seconds):
        self.now_s += seconds

    def _run(self, command, **_options):
        assert command[:3] == ["kubectl", "-n", "shop"]
        for name, pod in self.pods.items():
            if pod.get("stopped_at_s", math.inf) <= self.now_s:
                del pod["stopped_at_s"], pod["deletionTimestamp"]
                pod["labels"]["controller-revision-hash"] = self.stateful_set["status"]["updateRevision"]
                self.replace(name)
        match command[3:]:
            case ["get", "statefulset", "txraft", "-o", "json"]:
                answer = self.stateful_set
            case ["get", "pods", "-l", "app=txraft", "-o", "json"]:
                answer = {"items": [*map(self._pod, self.pods)]}
            case ["exec", name, "--", *inside]:
                return self.execute(name, inside)
            # Without the flag, kubectl may wait for the pod's successor to be deleted.
            case ["delete", "pod", name, "--wait=false"]:
                assert "deletionTimestamp" not in self.pods[name]
                self.deleted.append(name)
                answer = self.pods[name].update(deletionTimestamp="now", stopped_at_s=self.now_s + self.stop_s)
            case _:
                raise AssertionError(command)
        return subprocess.CompletedProcess(command, 0, json.dumps(answer), "")

    def _pod(self, name):
        conditions = [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": str(self.is_ready(name))}]
        return {"metadata": self.pods[name], "status": {"conditions": conditions}}
