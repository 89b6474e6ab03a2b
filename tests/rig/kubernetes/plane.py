"""Process 1 of the cluster's namespaces. It starts the control plane and the stand-ins, and ends with its stdin."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path

from tests.rig.kubernetes import cert_manager, streams
from tests.rig.kubernetes.api import NODE_IP, WATCHED, Api, ip, run, spawn
from tests.rig.kubernetes.kubelet import Kubelet
from tests.rig.kubernetes.services import Services
from tests.support.readme import make_shell

ETCD = "http://127.0.0.1:2379"
RESERVED = {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}
TAINTS = {"node-1": [], "node-2": [], "node-3": [], "control": [RESERVED]}


def start(line):
    with open(f"{line.split()[0]}.log", "w") as log:
        subprocess.Popen(line.split(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def wait_for_kubectl(*words):
    for _ in range(180):
        with contextlib.suppress(subprocess.CalledProcessError):
            return run("kubectl", *words)
        time.sleep(1)
    raise TimeoutError(words)


def write_credentials(token):
    cert_manager.make_certificate("node", "node", f"-addext=subjectAltName=IP:{NODE_IP}")
    Path("tokens").write_text(f"{token},admin,admin,system:masters\n")
    parts = {
        "cluster": {"server": f"https://{NODE_IP}:6443", "certificate-authority": "node.crt"},
        "user": {"token": token},
        "context": {"cluster": "test", "user": "test"},
    }
    config = {f"{kind}s": [{"name": "test", kind: part}] for kind, part in parts.items()}
    Path("config").write_text(json.dumps({"current-context": "test", **config}))


def start_control_plane():
    start(f"etcd --data-dir=/run/etcd --listen-client-urls={ETCD} --advertise-client-urls={ETCD}")
    start(
        f"kube-apiserver --etcd-servers={ETCD} --bind-address={NODE_IP} --advertise-address={NODE_IP} "
        "--token-auth-file=tokens --tls-cert-file=node.crt --tls-private-key-file=node.key "
        "--service-cluster-ip-range=10.96.0.0/24 --service-account-issuer=test --service-account-key-file=node.crt "
        "--service-account-signing-key-file=node.key --disable-admission-plugins=TaintNodesByCondition "
        "--feature-gates=TranslateStreamCloseWebsocketRequests=false"
    )
    wait_for_kubectl("get", "--raw", "/readyz")
    common = "--kubeconfig=config --leader-elect=false --secure-port=0"
    start(f"kube-scheduler {common}")
    start(
        f"kube-controller-manager {common} --controllers=*,-nodelifecycle --pvclaimbinder-sync-period=2s "
        "--flex-volume-plugin-dir=/run/plugins"
    )
    wait_for_kubectl("get", "serviceaccount", "default")


def add_nodes(api):
    status = {
        "capacity": {"pods": "99", "cpu": "64", "memory": "64Gi"},
        "addresses": [{"type": "InternalIP", "address": NODE_IP}],
        "conditions": [{"type": "Ready", "status": "True"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": streams.PORT}},
    }
    for name, taints in TAINTS.items():
        api.create("nodes", name, labels={"kubernetes.io/hostname": name}, spec={"taints": taints}, status=status)


def provide_volumes(api):
    """Give each claim a directory, which every node can mount."""
    for (namespace, name), claim in api.seen["persistentvolumeclaims"].items():
        if "volumeName" not in claim["spec"]:
            uid = claim["metadata"]["uid"]
            spec = {
                "capacity": claim["spec"]["resources"]["requests"],
                "accessModes": claim["spec"]["accessModes"],
                "hostPath": {"path": os.path.abspath(f"volumes/{name}-{uid}")},
                "claimRef": {"namespace": namespace, "name": name, "uid": uid},
            }
            api.create("persistentvolumes", f"{name}-{uid}", spec=spec)


def end_with_stdin():
    os.read(0, 1)
    # The kernel then ends all other processes of the namespace.
    os._exit(0)


def main():
    if os.getpid() != 1:
        sys.exit("this would change the host's mounts and routes; use tests.rig.kubernetes.control_plane")
    spawn(end_with_stdin)
    os.chdir(Path.home())
    os.umask(0o022)
    make_shell(Path.cwd())
    run("mount", "-t", "tmpfs", "run", "/run")
    ip("link set lo up", f"addr add {NODE_IP} dev lo", "route add blackhole 10.244.0.0/16")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    api = Api()
    write_credentials(api.token)
    start_control_plane()
    add_nodes(api)
    cert_manager.declare_kinds(api)
    wait_for_kubectl("get", "certificates,issuers")
    kubelet, services = Kubelet(api), Services(api.seen)
    spawn(streams.serve, kubelet)
    spawn(services.serve_names)
    for kind in WATCHED:
        spawn(api.watch, kind)
    print("ready", flush=True)
    while True:
        api.changed.wait(2)
        api.changed.clear()
        provide_volumes(api)
        cert_manager.reconcile(api)
        kubelet.reconcile()
        services.reconcile()


if __name__ == "__main__":
    main()
