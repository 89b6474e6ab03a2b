"""The kubelet of all nodes. It starts, probes, restarts and stops pods, and reports their status."""

from __future__ import annotations

import contextlib
import http.client
import os
import signal
import subprocess
import threading
import time

from tests.rig.kubernetes.api import key_of, spawn
from tests.rig.kubernetes.container import Container


class Kubelet:
    def __init__(self, api):
        self._api, self._pods = api, {}

    def reconcile(self):
        wanted = {pod["metadata"]["uid"]: pod for pod in self._api.seen["pods"].values() if "nodeName" in pod["spec"]}
        for uid in wanted.keys() - self._pods.keys():
            self._pods[uid] = Pod(self._api, wanted[uid], len(self._pods))
            spawn(self._pods[uid].live)
        for uid, pod in self._pods.items():
            if uid not in wanted or "deletionTimestamp" in wanted[uid]["metadata"]:
                pod.deleted.set()

    def container_of(self, key):
        """Return the running container of the pod with this namespace and name, or None."""
        pods = [*self._pods.values()]
        return next((pod.container for pod in pods if pod.key == key and pod.container.is_running()), None)


class Pod:
    def __init__(self, api, pod, number):
        self._api, self.key, self._uid = api, key_of(pod), pod["metadata"]["uid"]
        self._grace_s = pod["spec"]["terminationGracePeriodSeconds"]
        self._restarts, self._is_ready = 0, False
        self.container, self.deleted = Container(api.seen, pod, number), threading.Event()

    def live(self):
        """Run the container until the pod is deleted."""
        container, volumes = self.container, None
        while volumes is None and not self.deleted.wait(1):
            with contextlib.suppress(KeyError):
                volumes = [*container.volumes()]
        container.connect()
        while not self.deleted.is_set():
            container.start(volumes)
            self._report("Running", running={})
            spawn(self._probe, container.process, failed := threading.Event())
            while container.is_running() and not failed.is_set() and not self.deleted.is_set():
                time.sleep(0.2)
            self._stop()
            self._report("Running", waiting={"reason": "CrashLoopBackOff"})
            self.deleted.wait(min(300, 5 * 2**self._restarts))
            self._restarts += 1
        container.disconnect()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}}
        self._api.ask("DELETE", "pods", self.key[0], f"/{self.key[1]}", options)

    def _stop(self):
        for number, timeout_s in ((signal.SIGTERM, self._grace_s), (signal.SIGKILL, None)):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                if self.container.is_running():
                    os.kill(self.container.pid, number)
                self.container.process.wait(timeout_s)

    def _report(self, phase, is_ready=False, **state):
        self._is_ready, now = is_ready, time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        names = {"name": self.container.spec["name"], "image": self.container.spec["image"], "imageID": ""}
        status = {
            "phase": phase,
            "podIP": self.container.ip,
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
            "containerStatuses": [{**names, "ready": is_ready, "restartCount": self._restarts, "state": state}],
        }
        body = {"metadata": {"uid": self._uid}, "status": status}
        self._api.ask("PATCH", "pods", self.key[0], f"/{self.key[1]}/status", body)

    def _probe(self, process, failed):
        if not next(self._verdicts("startupProbe", process), True):
            failed.set()
            return
        spawn(lambda: all(self._verdicts("livenessProbe", process)) or failed.set())
        for is_ready in self._verdicts("readinessProbe", process):
            if is_ready != self._is_ready:
                self._report("Running", is_ready, running={})

    def _verdicts(self, kind, process):
        """Yield each result of a probe that has reached its threshold."""
        if not (probe := self.container.spec.get(kind)):
            yield True
            return
        last, count = None, 0
        while process.poll() is None:
            result = self._passes(probe)
            last, count = result, count + 1 if result == last else 1
            if count >= probe["successThreshold" if result else "failureThreshold"] and process.poll() is None:
                yield result
            time.sleep(probe["periodSeconds"])

    def _passes(self, probe):
        request = probe["httpGet"]
        [port] = [each["containerPort"] for each in self.container.spec["ports"] if each["name"] == request["port"]]
        link = http.client.HTTPConnection(self.container.ip, port, timeout=probe["timeoutSeconds"])
        with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(link):
            link.request("GET", request["path"], headers={"User-Agent": "kube-probe", "Connection": "close"})
            return 200 <= link.getresponse().status < 400
        return False
