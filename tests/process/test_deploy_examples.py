"""The files in examples/deploy. Commands, variables, mounts and probes come from them; see containers.py."""

from __future__ import annotations

import datetime
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from tests.support.containers import DEPLOY, HEALTH_CHECK, IMAGE_ENV, Container, Engine, why_not_possible
from tests.support.processes import DEADLINE_S, ask, free_ports, run, started, terminate, wait_until
from txraft.net.certificates import make_authority

pytestmark = pytest.mark.process

OBJECTS = {
    (each["kind"], each["metadata"]["name"]): each["spec"]
    for each in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
}
STATEFUL_SET = OBJECTS["StatefulSet", "txraft"]
[POD] = STATEFUL_SET["template"]["spec"]["containers"]

REDIS = """
import redis, sys
host, directory, names, *command = sys.argv[1:]
ca, certificate, key = (f"{directory}/{name}" for name in names.split())
client = redis.Redis(host, 8877, ssl=True, ssl_ca_certs=ca, ssl_certfile=certificate, ssl_keyfile=key)
print(client.execute_command(*command))
"""
GET = "import sys, urllib.request as http; http.urlopen(sys.argv[1])"


@pytest.fixture
def engine(tmp_path, stack):
    if why := why_not_possible():
        pytest.skip(f"no namespaces: {why}")
    return Engine(tmp_path, stack)


# -- Kubernetes


def test_pods_start_and_find_each_other_before_they_are_ready():
    assert STATEFUL_SET["podManagementPolicy"] == "Parallel"
    assert OBJECTS["Service", STATEFUL_SET["serviceName"]]["publishNotReadyAddresses"] is True
    assert {port["name"]: port["containerPort"] for port in POD["ports"]}["metrics"] == int(
        IMAGE_ENV["TXRAFT_METRICS_PORT"]
    )


def issue(secret, authority, version):
    """Do what cert-manager does with the Certificate, and the kubelet with its secret."""
    wanted, pem = OBJECTS["Certificate", "txraft-tls"], serialization.Encoding.PEM
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    usages = {"server auth": ExtendedKeyUsageOID.SERVER_AUTH, "client auth": ExtendedKeyUsageOID.CLIENT_AUTH}
    names = [*map(x509.UniformResourceIdentifier, wanted["uris"]), *map(x509.DNSName, wanted["dnsNames"])]
    issuer = x509.load_pem_x509_certificate(authority.certificate.encode())
    subject = x509.Name.from_rfc4514_string(f"CN={wanted['commonName']}")
    certificate = (
        x509.CertificateBuilder(issuer.subject, subject, key.public_key(), version, now, now + datetime.timedelta(90))
        .add_extension(x509.SubjectAlternativeName(names), False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()), False)
        .add_extension(x509.ExtendedKeyUsage([usages[each] for each in wanted["usages"] if each in usages]), False)
        .sign(serialization.load_pem_private_key(authority.key.encode(), None), hashes.SHA256())
    )
    files = {
        "ca.crt": authority.certificate.encode(),
        "tls.crt": certificate.public_bytes(pem),
        "tls.key": key.private_bytes(pem, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()),
    }
    (secret / f"..{version}").mkdir(parents=True)
    for name, content in files.items():
        (secret / f"..{version}" / name).write_bytes(content)
        (secret / f"..{version}" / name).chmod(0o644)
        if not (secret / name).is_symlink():
            (secret / name).symlink_to(f"..data/{name}")
    (secret / "..new").symlink_to(f"..{version}")
    os.replace(secret / "..new", secret / "..data")


def pod(directory, number):
    name = f"txraft-{number}"
    # Kubernetes adds variables like these for each service.
    env = {"TXRAFT_CLIENT_SERVICE_HOST": "10.96.0.9", "TXRAFT_CLIENT_PORT": "tcp://10.96.0.9:8877"}
    for variable in POD["env"]:
        value = variable.get("value") or {"metadata.name": name}[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        env[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], value)
    volumes = {"data": directory / f"data-{name}", "tls": directory / "secret"}
    mounts = {each["mountPath"]: (volumes[each["name"]], each.get("readOnly", False)) for each in POD["volumeMounts"]}
    return Container(name, env, mounts)


def passes(engine, container, probe):
    """Probe from another address, as the kubelet does."""
    request = POD[probe]["httpGet"]
    [port] = [each["containerPort"] for each in POD["ports"] if each["name"] == request["port"]]
    url = f"http://{engine.address(container.name)}:{port}{request['path']}"
    return engine.run(Container("kubelet", {}, {}), "python", "-c", GET, url).returncode == 0


def wait_until_ready(engine, *pods):
    wait_until(lambda: all(passes(engine, each, "readinessProbe") for each in pods), "the pods are ready")


@pytest.mark.long
def test_a_stateful_set_survives_restarts_and_a_lost_volume_and_grows(engine, tmp_path):
    authority = make_authority()
    issue(tmp_path / "secret", authority, 1)
    *pods, fourth = (pod(tmp_path, number) for number in range(STATEFUL_SET["replicas"] + 1))

    def redis(host, *command):
        files = fourth.env["TXRAFT_TLS_DIR"], "ca.crt tls.crt tls.key"
        return engine.output(fourth, "python", "-c", REDIS, host, *files, *command).strip()

    for each in pods:
        engine.start(each)
    for each in pods:
        engine.wait_for_line(each, "trying again")
        engine.publish(f"{each.name}.txraft", each.name)
    engine.publish("txraft-client", pods[1].name)
    engine.publish(f"{fourth.name}.txraft", fourth.name)
    wait_until_ready(engine, *pods)
    assert redis("txraft-client", "SET", "fruit", "apple") == "True"

    status = json.loads(engine.output(fourth, "raftctl", "status", "--json", "--server", "txraft-client"))
    [leader] = [each for each in pods if status["leader_id"].startswith(each.name)]
    assert engine.stop(leader) == 0
    assert "transferring the leadership" in engine.log(leader)
    subprocess.run(["chmod", "-R", "g+rw", leader.mounts["/data"][0]], check=True)
    engine.start(leader)
    wait_until_ready(engine, *pods)

    issue(tmp_path / "secret", authority, 2)
    for each in pods:
        engine.wait_for_line(each, "tls_dir: using the new files")

    lost = pods[0]
    engine.stop(lost, signal.SIGKILL)
    shutil.rmtree(lost.mounts["/data"][0])
    for each in (lost, fourth):
        engine.start(each)
        wait_until(lambda each=each: passes(engine, each, "livenessProbe"), "the pod runs")
        assert not passes(engine, each, "readinessProbe")
    engine.output(pods[1], "raftctl", "remove", "txraft-0.txraft")
    engine.output(pods[1], "raftctl", "add", "txraft-0.txraft", "txraft-3.txraft")
    wait_until_ready(engine, *pods, fourth)
    assert [redis(f"{each.name}.txraft", "GET", "fruit") for each in (lost, fourth)] == ["b'apple'"] * 2


# -- Compose


def service(directory, name):
    described = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"][name]
    volumes = [f"{volume}:rw".split(":") for volume in described["volumes"]]
    mounts = {inside: (directory / volume, mode == "ro") for volume, inside, mode, *_ in volumes}
    container = Container(name, described.get("environment", {}), mounts)
    container.command = described.get("command", container.command)
    return container


@pytest.mark.long
def test_the_compose_file_makes_a_cluster_that_survives_a_kill_of_all_containers(engine, tmp_path):
    setup, *servers = (service(tmp_path, name) for name in ("setup", "n1", "n2", "n3"))
    for each in servers:
        engine.publish(each.name, each.name)

    def up():
        engine.output(setup, *setup.command)
        for each in servers:
            engine.start(each)
        wait_until(lambda: all(engine.run(each, *HEALTH_CHECK).returncode == 0 for each in servers), "all are healthy")

    def redis(host, *command):
        files = "/setup/certs/operator", "ca.pem client.pem client.key"
        return engine.output(setup, "python", "-c", REDIS, host, *files, *command).strip()

    # An image of somebody else may leave twistd its pid file.
    servers[0].command = ["twistd", "-n", "--pidfile=/data/twistd.pid", "raftcore"]
    up()
    assert redis("n1", "SET", "fruit", "apple") == "True"
    for each in servers:
        engine.stop(each, signal.SIGKILL)
    assert (tmp_path / "n1-data" / "twistd.pid").read_text() == "1"
    up()
    assert redis("n3", "GET", "fruit") == "b'apple'"
    assert engine.output(servers[0], "raftctl", "members").count(":29922") == 3


# -- systemd


def line_of(unit, key, directory):
    """Return a command of a unit, for a shell, with the unit's directories replaced by `directory`."""
    line = re.search(rf"(?m)^{key}=(.*)$", (DEPLOY / unit).read_text())[1]
    line = line.replace("/opt/txraft/bin/", "").replace("$$", "$").replace("%%", "%")
    return re.sub("/etc/txraft|/var/lib/txraft-backups", shlex.quote(str(directory)), line)


def test_the_units_start_reload_back_up_and_stop_a_server(tmp_path, shell, stack, monkeypatch):
    rpc_port, port, http_port = free_ports(3)
    (tmp_path / "raft.conf").write_text(
        f"servers=127.0.0.1\nrpc_port={rpc_port}\nkv_port={port}\nhttp_server_port={http_port}"
    )
    systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
    systemd.settimeout(DEADLINE_S)
    systemd.bind(f"\0txraft-test-{port}")
    monkeypatch.setenv("NOTIFY_SOCKET", f"@txraft-test-{port}")
    with started(shell(line_of("txraft.service", "ExecStart", tmp_path)), tmp_path) as process:
        assert systemd.recv(100) == b"READY=1"
        assert ask(port, "set fruit apple") == "OK null"
        reload = line_of("txraft.service", "ExecReload", tmp_path).replace("$MAINPID", str(process.pid))
        assert run(shell(reload), tmp_path).returncode == 0
        wait_until(lambda: "reloaded from" in (tmp_path / "output").read_text(), "the signal")
        saved = run(shell(line_of("txraft-backup.service", "ExecStart", tmp_path)), tmp_path)
        assert (saved.returncode, len([*tmp_path.glob("*.backup")])) == (0, 1), saved.stderr
        assert terminate(process) == -signal.SIGTERM, "which systemd takes for a success"
        assert systemd.recv(100) == b"STOPPING=1"
