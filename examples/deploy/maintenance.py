"""
Stops all servers of kubernetes.yaml, but keeps pods on their volumes, for `raftctl recover` and `raftctl restore`.

    python3 maintenance.py begin kubernetes.yaml    # further arguments go to kubectl, such as: -n shop
    python3 maintenance.py end kubernetes.yaml      # starts the servers again

Both apply the file, so `begin` also works where the cluster has never run. You can repeat either command.
It needs kubectl, but not txraft.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from typing import Any

NAME = "txraft"
"""The name of the StatefulSet, and the label `app` of its pods."""
LABEL = "txraft-maintenance"
PATIENCE_S = 900


def kubectl(*words: str, stdin: str = "") -> str:
    command = ["kubectl", *sys.argv[3:], *words]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    if done.returncode:
        sys.exit(f"kubectl {' '.join(words)} has failed: {done.stderr.strip()}")
    return done.stdout


def read_objects(path: str) -> list[Any]:
    text = kubectl("create", "--dry-run=client", "-f", path, "-o", 'jsonpath={@}{"\\n"}')
    return [json.loads(line) for line in text.splitlines()]


def make_idle(template: Any) -> None:
    """
    Change the pod template so that the pods don't run a server. The readiness probe remains, and keeps clients away.
    """
    template["metadata"]["labels"][LABEL] = "yes"
    template["spec"]["terminationGracePeriodSeconds"] = 1
    container = template["spec"]["containers"][0]
    container["command"] = ["sleep", "infinity"]
    for key in ("args", "startupProbe", "livenessProbe"):
        container.pop(key, None)


def replace_pods(selector: str) -> None:
    """Delete the pods that match `selector`, and wait until they are gone and all replicas are running."""
    applied = json.loads(kubectl("get", "statefulset", NAME, "-o", "json"))
    # Until Kubernetes has seen the change, a new pod would get the old template.
    seen = f"--for=jsonpath={{.status.observedGeneration}}={applied['metadata']['generation']}"
    kubectl("wait", "statefulset", NAME, seen)
    print("Replacing the pods. `kubectl get pods` shows the progress.", flush=True)
    old = "pods", "-l", f"app={NAME},{selector}", "-o", "name"
    # kubectl's own wait can mistake a new pod for the old one, and then never ends.
    kubectl("delete", *old, "--wait=false")
    deadline = time.monotonic() + PATIENCE_S
    running = "get", "pods", "-l", f"app={NAME}", "--field-selector=status.phase=Running", "-o", "name"
    while kubectl("get", *old).strip() or len(kubectl(*running).split()) < applied["spec"]["replicas"]:
        if time.monotonic() > deadline:
            sys.exit(f"Not all new pods run after {PATIENCE_S} s. See `kubectl describe pods`, and run this again.")
        time.sleep(2)


def main() -> None:
    if len(sys.argv) < 3 or sys.argv[1] not in ("begin", "end"):
        sys.exit(__doc__)
    begins, objects = sys.argv[1] == "begin", read_objects(sys.argv[2])
    found = [each for each in objects if (each["kind"], each["metadata"]["name"]) == ("StatefulSet", NAME)]
    if not found:
        sys.exit(f"{sys.argv[2]} has no StatefulSet {NAME}; name the file of your cluster")
    if begins:
        make_idle(found[0]["spec"]["template"])
    kubectl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    replace_pods(f"!{LABEL}" if begins else LABEL)
    print("All servers are stopped, and the pods are idle." if begins else "The servers are starting.")


if __name__ == "__main__":
    main()
