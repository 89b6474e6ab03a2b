"""A pod's first container, as process 1 of its own namespaces. Each image is this host's Python with this checkout."""

from __future__ import annotations

import base64
import os
import pathlib
import re
import shlex
import subprocess
import sys
import time

from tests.rig.kubernetes.api import DOMAIN, NODE_IP, ip, key_of, run
from tests.support.containers import IMAGE_COMMAND, IMAGE_ENV, WORKDIR
from tests.support.processes import ROOT

IMAGE = sorted({"/usr", "/bin", "/lib", "/lib64", sys.base_prefix, sys.prefix, str(ROOT)})


class Container:
    """Each pod has a new number, and so a new address. Packets to the address of a deleted pod vanish."""

    def __init__(self, seen, pod, number):
        self._seen, self._pod, self.spec = seen, pod["spec"], pod["spec"]["containers"][0]
        self._namespace, self._name = key_of(pod)
        self._security = self._pod["securityContext"]
        self.ip, self._network = f"10.244.{number // 250}.{number % 250 + 1}", f"pod{number}"
        self._in_network = "nsenter", f"--net=/run/netns/{self._network}"
        self._directory = pathlib.Path("pods", f"{self._name}.{number}").absolute()
        self._directory.mkdir(parents=True)
        self.process = self.pid = None

    def connect(self):
        name = self._network
        ip(f"netns add {name}", f"link add {name} type veth peer name eth0 netns {name}", f"link set {name} up")
        ip(f"route add {self.ip} dev {name} src {NODE_IP}")
        ip("link set lo up", f"addr add {self.ip} dev eth0", "link set eth0 up", prefix=self._in_network)
        ip(f"route add default via {NODE_IP} dev eth0 onlink", prefix=self._in_network)

    def disconnect(self):
        ip(f"link del {self._network}", f"netns del {self._network}")

    def volumes(self):
        """Yield source, target and mode of each mount. Raise `KeyError` while a secret or a claim is missing."""
        for mount in self.spec.get("volumeMounts", ()):
            [volume] = [each for each in self._pod["volumes"] if each["name"] == mount["name"]]
            source, mode = self._directory / mount["name"], "ro"
            if wanted := volume.get("persistentVolumeClaim"):
                claim = self._seen["persistentvolumeclaims"][self._namespace, wanted["claimName"]]
                source, mode = pathlib.Path("volumes", claim["spec"]["volumeName"]), "rw"
            source.mkdir(parents=True, exist_ok=True)
            if secret := volume.get("secret"):
                for name, data in self._seen["secrets"][self._namespace, secret["secretName"]]["data"].items():
                    (source / name).write_bytes(base64.b64decode(data))
                    (source / name).chmod(secret["defaultMode"])
            run("chgrp", "-hR", self._security["fsGroup"], source)
            run("chmod", "-R", "ug+rX" if mode == "ro" else "ug+rwX", source)
            run("find", source, "-type", "d", "-exec", "chmod", "g+s", "{}", "+")
            yield source, mount["mountPath"], mode

    def _environment(self):
        env = {"PATH": f"/scripts:{sys.prefix}/bin:/usr/bin", "PYTHONPATH": str(ROOT), "HOME": "/", **IMAGE_ENV}
        for (namespace, name), service in self._seen["services"].items():
            address, prefix = service["spec"]["clusterIP"], name.upper().replace("-", "_")
            if namespace == self._namespace and address != "None":
                env[f"{prefix}_SERVICE_HOST"] = address
                env[f"{prefix}_PORT"] = f"tcp://{address}:{service['spec']['ports'][0]['port']}"
        fields = {"metadata.namespace": self._namespace, "metadata.name": self._name}
        for variable in self.spec.get("env", ()):
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            env[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], value)
        return env

    def _as_user(self, command):
        user = "--reuid={runAsUser} --regid={runAsGroup} --groups={fsGroup}".format_map(self._security).split()
        env = ["env", "-i", "--default-signal", "-C", WORKDIR, *map("=".join, self._environment().items())]
        return ["setpriv", *user, "--no-new-privs", "--bounding-set=-all", *env, *command]

    def inside(self, command):
        """Return the words that run a command in this container."""
        namespaces = "--net", "--mount", "--pid", "--uts", "--root"
        return ["nsenter", f"--target={self.pid}", *namespaces, *self._as_user(command)]

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def _make_root(self):
        root, domain = self._directory / "root", f"{self._namespace}.{DOMAIN}"
        run("mkdir", "-p", "-m1777", root / "tmp", root / "dev/shm", root / "etc", root / "proc", f"{root}{WORKDIR}")
        full_name = f"{self._name}.{self._pod['subdomain']}.{domain}" if "subdomain" in self._pod else ""
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self.ip} {full_name} {self._name}\n")
        resolver = f"search {domain} {DOMAIN} cluster.local\nnameserver {NODE_IP}\noptions ndots:5\n"
        (root / "etc/resolv.conf").write_text(resolver)
        (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
        (root / ".pod").touch()
        return root

    def start(self, volumes):
        root = self._make_root()
        image = [(path, path, "ro") for path in IMAGE if os.path.exists(path)]
        devices = [(path, path, "rw") for path in ("/dev/null", "/dev/urandom")]
        steps = [["hostname", self._name], ["mount", "--bind", root, root], ["mount", "-tproc", "proc", root / "proc"]]
        for source, target, mode in [*image, *devices, ("bin", "/scripts", "ro"), *volumes]:
            steps.append([*(["mkdir", "-p"] if os.path.isdir(source) else ["touch"]), f"{root}{target}"])
            steps.append(["mount", "-o", f"bind,{mode}", source, f"{root}{target}"])
        steps.append(["exec", "chroot", root, *self._as_user(self.spec.get("command", IMAGE_COMMAND))])
        script = "read pid rest < /proc/self/stat; echo $pid; exec >&2\n"
        script += "\n".join(shlex.join(map(str, step)) for step in steps)
        command = [*self._in_network, "unshare", "--mount", "--uts", "--pid", "--fork", "sh", "-ec", script]
        with (self._directory / "log").open("a") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)
        self.pid = int(process.stdout.readline())
        # Before the chroot, `inside` would run a command among the host's files.
        while process.poll() is None and not os.path.exists(f"/proc/{self.pid}/root/.pod"):
            time.sleep(0.05)
        self.process = process
