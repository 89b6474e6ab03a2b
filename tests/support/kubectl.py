"""A mock of kubectl and of a StatefulSet's controller, for examples/deploy/rollout.py."""

from __future__ import annotations

import importlib.util
import json
import subprocess
from types import SimpleNamespace

import yaml

from tests.support.containers import DEPLOY


class Kubectl:
    """
    All pods begin with an old template. A subclass has `is_ready(name)`, `execute(name, command)` and `replace(name)`.

    :ivar now_s: the script's time, which passes only while it sleeps.
    """

    def __init__(self):
        self.stateful_set = next(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
        self.stateful_set["metadata"]["generation"] = 2
        self.stateful_set["status"] = {"observedGeneration": 2, "updateRevision": "new"}
        names = [f"txraft-{number}" for number in range(self.stateful_set["spec"]["replicas"])]
        self.pods = {name: {"name": name, "labels": {"controller-revision-hash": "old"}} for name in names}
        self.deleted, self.now_s = [], 0

    def roll_out(self):
        spec = importlib.util.spec_from_file_location("rollout", DEPLOY / "rollout.py")
        spec.loader.exec_module(script := importlib.util.module_from_spec(spec))
        script.subprocess = SimpleNamespace(run=self._run)
        script.time = SimpleNamespace(monotonic=lambda: self.now_s, sleep=self.sleep)
        script.sys = SimpleNamespace(argv=["rollout.py", "-n", "shop"], exit=script.sys.exit)
        script.main()

    def sleep(self, seconds):
        self.now_s += seconds

    def _run(self, command, **_options):
        assert command[:3] == ["kubectl", "-n", "shop"]
        match command[3:]:
            case ["get", "statefulset", "txraft", "-o", "json"]:
                answer = self.stateful_set
            case ["get", "pods", "-l", "app=txraft", "-o", "json"]:
                answer = {"items": [*map(self._pod, self.pods)]}
            case ["exec", name, "--", *inside]:
                return self.execute(name, inside)
            case ["delete", "pod", name]:
                self.deleted.append(name)
                self.pods[name]["labels"]["controller-revision-hash"] = self.stateful_set["status"]["updateRevision"]
                answer = self.replace(name)
            case _:
                raise AssertionError(command)
        return subprocess.CompletedProcess(command, 0, json.dumps(answer), "")

    def _pod(self, name):
        conditions = [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": str(self.is_ready(name))}]
        return {"metadata": self.pods[name], "status": {"conditions": conditions}}
