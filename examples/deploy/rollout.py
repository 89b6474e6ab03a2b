"""
Replaces the pods of kubernetes.yaml that don't have its newest template, one at a time.

    kubectl apply -f kubernetes.yaml
    python3 rollout.py              # further arguments go to kubectl, such as: -n shop

A pod is deleted only while all other servers are in order. You can interrupt this script, and run it again.
Run only one at a time. It needs kubectl, but not txraft.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

NAME = "txraft"
"""The name of the StatefulSet, and the label `app` of its pods."""
PATIENCE_S = 900
"""How long to wait before each step. Raise it for a large state."""
POLL_S = 2
NEEDS_THE_SWITCH = "code_differs"
"""The problem code of a standby that votes, but isn't ready until the last server with the old code has stopped."""
HAS_BUG = "standby_bug"
"""A problem code: a standby has raised an exception that the active code didn't. It votes, but isn't ready."""
NEEDS_THE_LEADER = "link_down"
"""A problem code: two followers with a broken link between them are ready, but couldn't elect a leader on their own."""
CAME_BACK_EMPTY = "recently_replaced"
"""
A problem code: a server came back without its data. If the new template is the cause, every pod would lose its data.
"""


def kubectl(*words: str) -> subprocess.CompletedProcess[str]:
    command = ["kubectl", *sys.argv[1:], *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


def output(*words: str) -> str:
    done = kubectl(*words)
    if done.returncode:
        sys.exit(f"kubectl {' '.join(words)} has failed: {done.stderr.strip()}")
    return done.stdout


def pod_of(server_id: str) -> str:
    return server_id.partition(".")[0]


def why_silent(asked: subprocess.CompletedProcess[str]) -> str:
    """Return a one-line explanation for a pod in which `raftctl health` didn't return a verdict."""
    try:
        detail = json.loads(asked.stdout)["error"]["message"]
    except (ValueError, KeyError):
        detail = asked.stderr.strip() or f"exit status {asked.returncode}"
    return f"no answer yet ({detail.splitlines()[0]})"


def stop_after_replacement(health: Any) -> None:
    for problem in health["verdict"]["problems"]:
        if problem["code"] == CAME_BACK_EMPTY:
            sys.exit(
                f"Stopped: {problem['sentence']}\nCheck that the pods keep their data in the volume. If they do, run "
                "this again in ten minutes. If not, correct and apply the file, and delete that pod and its claim."
            )


def bug_in(name: str, health: Any) -> str:
    """Return the message that this pod's code has failed on standby, or "" if it hasn't."""
    has_failed = any(each.get("code_failed") and pod_of(each["server_id"]) == name for each in health["servers"])
    for problem in health["verdict"]["problems"]:
        is_bug = problem["code"] == HAS_BUG or (problem["code"] == NEEDS_THE_SWITCH and has_failed)
        if is_bug and name in map(pod_of, problem["server_ids"]):
            return str(problem["sentence"])
    return ""


def troubles_in(name: str, pod: Any, health: Any) -> Iterator[tuple[str, str]]:
    """Yield (pod name, reason) for each pod that the cluster can't rely on, according to this pod's health report."""
    verdict = health["verdict"]
    if verdict["state"] == "unavailable":
        # This server may be cut off, in which case its view of the others is wrong.
        yield name, f"not ready; its own view is: {verdict['summary']}"
        return
    if verdict["state"] == "healthy" and verdict.get("migration"):
        yield NAME, verdict["migration"]
    is_ready = any(each["type"] == "Ready" and each["status"] == "True" for each in pod["status"].get("conditions", ()))
    for problem in verdict["problems"]:
        about = [*map(pod_of, problem["server_ids"])]
        if problem["code"] in (NEEDS_THE_SWITCH, HAS_BUG):
            is_ready |= name in about
        elif problem["is_out"] or problem["code"] == NEEDS_THE_LEADER:
            yield from ((each, problem["sentence"]) for each in about)
    yield from ((pod_of(each["server_id"]), "down") for each in health["servers"] if each["state"] == "down")
    if not is_ready:
        yield name, "not ready"


def look(stateful_set: Any) -> tuple[str, dict[str, str]]:
    """Return the next pod to replace ("" if all are up to date), and the problems to wait out first, by pod."""
    status = stateful_set["status"]
    if status.get("observedGeneration") != stateful_set["metadata"]["generation"]:
        return "", {NAME: "Kubernetes has yet to see the change"}
    listed = json.loads(output("get", "pods", "-l", f"app={NAME}", "-o", "json"))["items"]
    pods = {each["metadata"]["name"]: each for each in listed}
    old, learners, bugs, troubles, warnings = [], set(), {}, {}, {}
    for number in reversed(range(stateful_set["spec"]["replicas"])):
        pod = pods.get(name := f"{NAME}-{number}")
        if pod is None or "deletionTimestamp" in pod["metadata"]:
            troubles[name] = "not running"
            continue
        if pod["metadata"]["labels"]["controller-revision-hash"] != status["updateRevision"]:
            old.append(name)
        asked = kubectl("exec", name, "--", "raftctl", "health", "--json")
        try:
            health = json.loads(asked.stdout)
            learners |= {pod_of(each["server_id"]) for each in health["servers"] if each["role"] == "learner"}
        except (ValueError, KeyError):
            troubles[name] = why_silent(asked)
            continue
        stop_after_replacement(health)
        bugs[name] = bug_in(name, health)
        if bugs[name] and name not in old:
            sys.exit(f"Stopped: {bugs[name]}\nApply the old file or a fixed one, and run this again.")
        troubles.update(troubles_in(name, pod, health))
        if health["verdict"]["state"] != "healthy":
            warnings[name] = health["verdict"]["summary"]
    if not old:
        return "", {**troubles, **warnings}
    # Replace a pod that is already out of service first, so that you can roll back an image that doesn't start.
    # Pods with a bug come next, because their code would become active if the last good pod stopped.
    chosen = min(old, key=lambda name: (name not in troubles, not bugs.get(name), name not in learners))
    return chosen, {name: why for name, why in troubles.items() if name != chosen}


def wait_for_step() -> str:
    """
    Wait until a pod has been safe to replace for `minReadySeconds`, and return its name; "" if the rollout is done.
    """
    began = since = time.monotonic()
    last = None
    while time.monotonic() - began < PATIENCE_S:
        stateful_set = json.loads(output("get", "statefulset", NAME, "-o", "json"))
        if stateful_set["spec"]["updateStrategy"]["type"] != "OnDelete":
            sys.exit("Kubernetes replaces these pods by itself; set updateStrategy to OnDelete, as in kubernetes.yaml")
        chosen, troubles = seen = look(stateful_set)
        if seen != last:
            last, since = seen, time.monotonic()
            for name, why in troubles.items():
                print(f"Waiting for {name}: {why}", flush=True)
        if not troubles and time.monotonic() - since >= stateful_set["spec"].get("minReadySeconds", 0):
            return chosen
        time.sleep(POLL_S)
    sys.exit(f"Gave up after {PATIENCE_S} s. Solve the problem above, or apply the old file. Then run this again.")


def main() -> None:
    while name := wait_for_step():
        print(f"Replacing {name}", flush=True)
        # kubectl's own wait can mistake the new pod for the old one, and then never ends.
        output("delete", "pod", name, "--wait=false")
    print("All pods are up to date, and the cluster is healthy.")


if __name__ == "__main__":
    main()
