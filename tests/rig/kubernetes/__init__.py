"""
A real Kubernetes control plane without a container runtime, for examples/deploy/kubernetes.yaml.

etcd, kube-apiserver, kube-controller-manager, kube-scheduler and kubectl are real. The modules here stand in for the
kubelet, DNS, kube-proxy, volumes and cert-manager. They have no init containers, limits, seccomp or node failures.

All runs in new network, mount and process namespaces, with no route out, and ends with the test's process.
"""

from __future__ import annotations

import contextlib
import os
import pathlib
import shutil
import subprocess
import sys
from collections.abc import Iterator

from tests.support import containers
from tests.support.processes import ROOT

PROGRAMS = "etcd kube-apiserver kube-controller-manager kube-scheduler kubectl nft openssl setpriv"


def why_not_possible() -> str:
    """Return why this host can't run the control plane; empty if it can."""
    if missing := [name for name in PROGRAMS.split() if not shutil.which(name)]:
        return f"not on the PATH: {', '.join(missing)}"
    return "only root can give pods their users" if os.geteuid() else containers.why_not_possible()


@contextlib.contextmanager
def control_plane(home: pathlib.Path) -> Iterator[list[str]]:
    """Yield the words to put before a command, so that its `kubectl` reaches a new cluster. Logs stay in `home`."""
    home.mkdir(mode=0o700)
    env = ["env", "-i", f"PATH={os.environ['PATH']}", f"HOME={home}", f"KUBECONFIG={home}/config"]
    unshare = ["unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
    command = [*env, *unshare, sys.executable, "-m", f"{__name__}.plane"]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n", f"the control plane hasn't started; see {home}"
        yield [*env, "nsenter", f"--net=/proc/{process.pid}/ns/net"]
