"""The commands of docs/containers.md, as they are written, on a real control plane. No acknowledged write is lost."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
import shlex
import shutil
import subprocess
import time

import pytest
import yaml

from tests.rig.kubernetes import control_plane, why_not_possible
from tests.support.containers import DEPLOY
from tests.support.readme import PAGES

PATIENCE_S = 600
pytestmark = pytest.mark.full

CLIENT = """
import redis, select, sys, uuid
files = {"ssl_ca_certs": "ca.crt", "ssl_certfile": "tls.crt", "ssl_keyfile": "tls.key"}
files = {option: f"/etc/txraft/tls/{name}" for option, name in files.items()}
client = redis.Redis("txraft-client", 8877, ssl=True, socket_timeout=5, decode_responses=True, **files)
"""
READ = CLIENT + 'print(*client.hkeys("written"))'
WRITE_UNTIL_STDIN_ENDS = f"""{CLIENT}
while not select.select([sys.stdin], [], [], 0.1)[0]:
    try:
        client.hset("written", key := uuid.uuid4().hex, 1)
        print(key, flush=True)
    except redis.RedisError:
        client.connection_pool.disconnect()
"""
NAMESPACES = (f"shop-{number}" for number in itertools.count())


def wait_for(condition, what):
    """Poll slowly, since each attempt starts processes."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(2)


class Operator:
    """Has a copy of examples/deploy, and a namespace."""

    def __init__(self, prefix, directory):
        self._prefix, self._directory = prefix, shutil.copytree(DEPLOY, directory)
        self._file, self._acknowledged = directory / "kubernetes.yaml", directory / "acknowledged"

    def attempt(self, line, typed=""):
        options = {"cwd": self._directory, "capture_output": True, "text": True, "timeout": PATIENCE_S}
        return subprocess.run([*self._prefix, "sh", "-ec", line], input=typed, check=False, **options)

    def do(self, line, typed=""):
        done = self.attempt(line, typed)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def follow(self, heading, block=0, typed=""):
        """Run a block of commands of the page."""
        section = PAGES["containers.md"].split(f"# {heading}\n")[1].split("\n#")[0]
        for line in re.findall(r"(?s)```console\n(.*?)```", section)[block].splitlines():
            print(time.strftime("%X"), line, flush=True)
            print(self.do(line.removeprefix("$ "), typed))

    def edit(self, pattern, replacement):
        text, count = re.subn(pattern, replacement, self._file.read_text())
        assert count
        self._file.write_text(text)

    def enter_new_namespace(self):
        """It has only a pod for clients, and the file is adapted as its first lines say."""
        name = next(NAMESPACES)
        self.do(f"kubectl create namespace {name}; kubectl config set-context --current --namespace {name}")
        self.do(f"kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted")
        self.do("kubectl wait --for=create serviceaccount/default")
        shutil.copy(DEPLOY / self._file.name, self._file)
        self.do(re.search(r"#   (sed .*)", self._file.read_text())[1].replace("shop", name))
        server = next(yaml.safe_load_all(self._file.read_text()))["spec"]["template"]["spec"]
        container = {key: server["containers"][0][key] for key in ("name", "image", "securityContext")}
        container |= {"command": ["sleep", "infinity"], "volumeMounts": server["containers"][0]["volumeMounts"][1:]}
        spec = server | {"containers": [container], "nodeName": "control", "terminationGracePeriodSeconds": 1}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"}, "spec": spec}
        self.do("kubectl create -f -", json.dumps(pod))

    def delete_all(self):
        self.do("kubectl delete statefulsets,pods,pvc --all")

    def pods(self):
        listed = json.loads(self.do("kubectl get pods -l app=txraft -o json"))["items"]
        return {pod["metadata"]["name"]: pod for pod in listed}

    def conditions(self, kind):
        """Return the sorted statuses of the pods that have this condition."""
        found = [each for pod in self.pods().values() for each in pod["status"].get("conditions", ())]
        return sorted(each["status"] for each in found if each["type"] == kind)

    def pods_by_node(self):
        """Wait for the scheduler's decisions. Return the pods' names, the fullest node first; None has the pending."""
        count = int(self.do("kubectl get statefulset txraft -o jsonpath={.spec.replicas}"))
        wait_for(lambda: len(self.conditions("PodScheduled")) == count, "the scheduler has decided")
        found = {}
        for name, pod in self.pods().items():
            found.setdefault(pod["spec"].get("nodeName"), []).append(name)
        return dict(sorted(found.items(), key=lambda item: -len(item[1])))

    def wait_for_voters(self, count):
        def all_vote():
            health = json.loads(self.attempt("kubectl exec txraft-0 -- raftctl health --json").stdout or "{}")
            return [each["role"] != "learner" for each in health.get("servers", ())] == [True] * count

        wait_for(lambda: self.conditions("Ready") == ["True"] * count and all_vote(), f"{count} voters are ready")

    def resize(self, count):
        self.edit(r"replicas: \d", f"replicas: {count}")
        self.edit(r"(The most pods on one node.*\s+maxSkew:) \d", rf"\1 {(count - 1) // 2}")
        self.edit(r'"txraft-0\.txraft,.*"', json.dumps(",".join(f"txraft-{number}.txraft" for number in range(count))))

    def acknowledged(self):
        return {*self._acknowledged.read_text().split()}

    def wait_for_writes(self):
        count = len(self.acknowledged())
        wait_for(lambda: len(self.acknowledged()) > count + 5, "the cluster takes writes")

    @contextlib.contextmanager
    def writing(self):
        """Write through the service meanwhile, and then check that each acknowledged write is there."""
        command = [*self._prefix, "kubectl", "exec", "-i", "client", "--", "python", "-c", WRITE_UNTIL_STDIN_ENDS]
        with self._acknowledged.open("a") as output, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output):
            self.wait_for_writes()
            yield
            self.wait_for_writes()
        assert self.acknowledged() <= self.stored()
        print(f"all {len(self.acknowledged())} acknowledged writes are there")

    def stored(self):
        return {*self.do(f"kubectl exec client -- python -c {shlex.quote(READ)}").split()}


@pytest.fixture(scope="module")
def prefix(tmp_path_factory):
    if why := why_not_possible():
        pytest.skip(f"no Kubernetes: {why}")
    with control_plane(tmp_path_factory.mktemp("kubernetes") / "home") as words:
        yield words


@pytest.fixture
def newcomer(prefix, tmp_path):
    operator = Operator(prefix, tmp_path / "deploy")
    operator.enter_new_namespace()
    yield operator
    operator.delete_all()
    operator.do("kubectl uncordon node-1 node-2 node-3")
    operator.attempt("kubectl taint nodes --all broken-")
    operator.do("kubectl delete node node-4 node-5 --ignore-not-found")


@pytest.fixture
def operator(newcomer):
    newcomer.do("kubectl apply -f kubernetes.yaml")
    newcomer.wait_for_voters(3)
    return newcomer


def test_a_drained_pod_waits_for_a_node_of_its_own(operator):
    with operator.writing():
        operator.do("kubectl drain node-1")
        wait_for(lambda: len(operator.conditions("PodScheduled")) == 3, "the scheduler has decided")
        assert operator.conditions("PodScheduled") == ["False", "True", "True"]
        assert "disruption budget" in operator.attempt("kubectl drain node-2 --timeout=5s").stderr
        operator.wait_for_writes()
        operator.do("kubectl uncordon node-1 node-2")
        operator.wait_for_voters(3)
    assert len({pod["spec"]["nodeName"] for pod in operator.pods().values()}) == 3


def test_one_node_is_enough_without_the_spread_constraint(newcomer):
    newcomer.do("kubectl cordon node-2 node-3")
    newcomer.edit(r"(?s)topologySpreadConstraints:.*?(?=containers:)", "")
    newcomer.do("kubectl apply -f kubernetes.yaml")
    newcomer.wait_for_voters(3)


def test_a_cluster_grows_to_five_and_shrinks_again(operator):
    with operator.writing():
        operator.resize(5)
        operator.follow("Roll out a change")
        operator.wait_for_voters(5)
        assert operator.attempt("kubectl rollout status statefulset txraft").returncode == 1
        operator.resize(3)
        operator.follow("Scale")
        operator.wait_for_voters(3)
    assert "txraft-4" not in json.dumps([pod["spec"] for pod in operator.pods().values()])
    assert len({pod["spec"]["nodeName"] for pod in operator.pods().values()}) == 3


def test_five_pods_on_three_nodes_keep_their_majority_while_a_node_is_tainted(newcomer):
    newcomer.resize(5)
    newcomer.do("kubectl apply -f kubernetes.yaml")
    newcomer.wait_for_voters(5)
    (tainted, evicted), (healthy, pair), _ = newcomer.pods_by_node().items()
    with newcomer.writing():
        newcomer.do(f"kubectl taint node {tainted} broken:NoSchedule; kubectl delete pod {pair[0]}")
        assert None not in newcomer.pods_by_node()
        newcomer.wait_for_voters(5)
        newcomer.do(f"kubectl delete pod {' '.join(evicted)}")
        placed = newcomer.pods_by_node()
        assert [len(names) for names in placed.values()] == [2, 2, 1] and len(placed[None]) == 1
        # As with a local volume, this node is the only place for its pod.
        newcomer.do(f"kubectl delete pod {placed[healthy][0]}")
        wait_for(lambda: len(newcomer.pods_by_node().get(healthy, ())) == 2, "the healthy node has two pods again")
        wait_for(lambda: newcomer.conditions("Ready").count("True") == 4, "four pods are ready")


def test_five_pods_spread_over_five_nodes(newcomer):
    status = json.loads(newcomer.do("kubectl get node node-1 -o json"))["status"]
    for name in ("node-4", "node-5"):
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        node = {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status}
        newcomer.do("kubectl create -f -", json.dumps(node))
    newcomer.resize(5)
    newcomer.do("kubectl apply -f kubernetes.yaml")
    assert newcomer.pods_by_node().keys() == {f"node-{number}" for number in range(1, 6)}


def test_a_pod_that_has_lost_its_volume_joins_again(operator):
    with operator.writing():
        operator.follow("Lost volumes")
        operator.wait_for_voters(3)


def test_a_rollout_with_a_wrong_mount_stops_after_one_pod(operator):
    with operator.writing():
        operator.edit("env:\n", "env:\n            - {name: TXRAFT_DATA_DIR, value: /tmp/raft}\n")
        with pytest.raises(AssertionError, match="Stopped"):
            operator.follow("Roll out a change")
        assert [name for name, pod in operator.pods().items() if "/tmp/raft" in json.dumps(pod)] == ["txraft-2"]
        operator.edit(".*/tmp/raft}\n", "")
        operator.do("kubectl apply -f kubernetes.yaml")
        operator.follow("Lost volumes")
        operator.wait_for_voters(3)


def test_a_cluster_is_recovered_from_its_last_volume(operator):
    with operator.writing():
        # Only the leader is sure to have each acknowledged write.
        operator.do("kubectl exec txraft-0 -- raftctl transfer txraft-0.txraft")
    operator.do("kubectl delete pvc/data-txraft-1 pvc/data-txraft-2 pod/txraft-1 pod/txraft-2")
    wait_for(lambda: operator.conditions("Ready") == ["False"] * 3, "the majority is gone")
    operator.follow("Lost volumes", block=1, typed="txraft\n")
    with operator.writing():
        operator.wait_for_voters(3)


def test_a_backup_is_restored_over_its_cluster_and_in_an_empty_namespace(operator):
    with operator.writing():
        pass
    operator.follow("Back up and restore")
    saved = operator.stored()
    with operator.writing():
        pass
    for is_elsewhere in (False, True):
        if is_elsewhere:
            operator.delete_all()
            operator.enter_new_namespace()
        operator.follow("Back up and restore", block=1)
        operator.wait_for_voters(3)
        assert operator.stored() == saved
