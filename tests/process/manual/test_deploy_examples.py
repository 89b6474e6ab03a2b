"""The files in examples/deploy. Commands, variables, mounts and probes come from them; see containers.py."""

from __future__ import annotations

import datetime
import json
import os
import re
import runpy
import shlex
import shutil
import signal
import socket
import subprocess
import sys

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from tests.support.containers import DEPLOY, HEALTH_CHECK, IMAGE_ENV, WORKDIR, Container, Engine, why_not_possible
from tests.support.kubectl import Kubectl
from tests.support.processes import DEADLINE_S, ROOT, ask, free_ports, run, started, terminate, wait_until
from tests.support.readme import blocks
from tests.support.systems import needs_linux
from txraft.client import connect
from txraft.net.authority import make_authority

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


def test_the_pods_meet_the_pod_security_level_restricted():
    spec = STATEFUL_SET["template"]["spec"]
    context = spec["securityContext"] | POD["securityContext"]
    assert context["runAsNonRoot"] is True and context["runAsUser"] != 0
    assert context["allowPrivilegeEscalation"] is False
    assert context["capabilities"] == {"drop": ["ALL"]}
    assert context["seccompProfile"] == {"type": "RuntimeDefault"}
    assert all(volume.keys() == {"name", "secret"} for volume in spec["volumes"])


def test_the_limit_of_pods_on_a_node_is_a_minority_however_many_nodes_are_usable():
    """The scheduler subtracts the pods of the emptiest node, unless there are fewer nodes than `minDomains`."""
    constraints = STATEFUL_SET["template"]["spec"]["topologySpreadConstraints"]
    [limit] = [each for each in constraints if each["whenUnsatisfiable"] == "DoNotSchedule"]
    assert limit["maxSkew"] == (STATEFUL_SET["replicas"] - 1) // 2
    assert limit["minDomains"] >= len(OBJECTS["Certificate", "txraft-tls"]["uris"]), "also after scaling"


def test_no_two_spread_constraints_have_the_same_topology_key():
    """`kubectl apply` merges this list by that key, and would silently drop constraints."""
    keys = [each["topologyKey"] for each in STATEFUL_SET["template"]["spec"]["topologySpreadConstraints"]]
    assert len(keys) == len({*keys})


def test_a_rollout_waits_until_each_server_is_ready():
    assert STATEFUL_SET["updateStrategy"] == {"type": "OnDelete"}, "only rollout.py deletes pods"
    assert POD["readinessProbe"]["httpGet"]["path"] == "/readyz"
    assert STATEFUL_SET["minReadySeconds"] > POD["readinessProbe"]["periodSeconds"] * 3, (
        "three failures make it unready"
    )


def test_the_pods_list_each_other_and_join_by_themselves(tmp_path):
    env = pod(tmp_path, 0).env
    assert env["TXRAFT_SERVERS"].split(",") == [f"txraft-{at}.txraft" for at in range(STATEFUL_SET["replicas"])]
    assert env["TXRAFT_AUTO_JOIN"] == "yes"


@pytest.mark.parametrize("kind", ["startupProbe", "livenessProbe"])
def test_a_probe_that_kills_outlasts_a_slow_replay_and_needs_no_quorum(kind):
    assert POD[kind]["httpGet"]["path"] == "/livez"
    assert POD[kind]["periodSeconds"] * POD[kind]["failureThreshold"] >= 600


def test_each_platform_allows_90_seconds_for_a_stop():
    assert STATEFUL_SET["template"]["spec"]["terminationGracePeriodSeconds"] >= 90
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    assert all(int(services[name]["stop_grace_period"].removesuffix("s")) >= 90 for name in ("n1", "n2", "n3"))
    assert int(line_of("txraft.service", "TimeoutStopSec", "").removesuffix("s")) >= 90
    assert line_of("txraft.service", "KillMode", "") == "mixed", "or the child that writes a snapshot gets SIGTERM"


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


def pod(directory, number, machine="kv"):
    name = f"txraft-{number}"
    fields = {"metadata.name": name, "metadata.namespace": "default"}
    # Kubernetes adds variables like these for each service.
    env = {"TXRAFT_CLIENT_SERVICE_HOST": "10.96.0.9", "TXRAFT_CLIENT_PORT": "tcp://10.96.0.9:8877"}
    for variable in POD["env"]:
        value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        env[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], value)
    assert env["TXRAFT_STATE_MACHINE"] == "kv"
    env |= {"TXRAFT_STATE_MACHINE": machine, "PYTHONPATH": f"{ROOT}:{ROOT / 'examples' / 'bank'}"}
    volumes = {"data": directory / f"data-{name}", "tls": directory / "secret"}
    mounts = {each["mountPath"]: (volumes[each["name"]], each.get("readOnly", False)) for each in POD["volumeMounts"]}
    return Container(name, env, mounts)


def publish(engine, name, container):
    """Give a container a short name, which works in its own namespace, and the full ones."""
    for suffix in ("", ".default.svc", ".default.svc.cluster.local"):
        engine.publish(name + suffix, container.name)


def passes(engine, container, probe):
    """Probe from another address, as the kubelet does."""
    request = POD[probe]["httpGet"]
    [port] = [each["containerPort"] for each in POD["ports"] if each["name"] == request["port"]]
    url = f"http://{engine.address(container.name)}:{port}{request['path']}"
    return engine.run(Container("kubelet", {}, {}), "python", "-c", GET, url).returncode == 0


def wait_until_ready(engine, *pods):
    wait_until(lambda: all(passes(engine, each, "readinessProbe") for each in pods), "the pods are ready")


@pytest.mark.full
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
        publish(engine, f"{each.name}.txraft", each)
    publish(engine, "txraft-client", pods[1])
    publish(engine, f"{fourth.name}.txraft", fourth)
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
        # tests/rig/test_kubernetes.py lets them join by themselves.
        each.env["TXRAFT_AUTO_JOIN"] = "no"
        engine.start(each)
        wait_until(lambda each=each: passes(engine, each, "livenessProbe"), "the pod runs")
        assert not passes(engine, each, "readinessProbe")
    engine.output(pods[1], "raftctl", "remove", "txraft-0.txraft")
    engine.output(pods[1], "raftctl", "add", "txraft-0.txraft", "txraft-3.txraft")
    wait_until_ready(engine, *pods, fourth)
    assert [redis(f"{each.name}.txraft", "GET", "fruit") for each in (lost, fourth)] == ["b'apple'"] * 2


TYPED_CLIENT = """
import sys
from bank import Bank
from txraft.client import connect
print(connect(Bank, sys.argv[1], tls_dir=sys.argv[2]).deposit("ann", 20))
"""


@pytest.mark.full
@pytest.mark.parametrize("machine", ["bank:Bank", "kv", "coordinator"])
def test_each_state_machine_serves_clients_in_another_namespace(engine, tmp_path, machine):
    issue(tmp_path / "secret", make_authority(), 1)
    pods = [pod(tmp_path, number, machine) for number in range(STATEFUL_SET["replicas"])]
    for each in pods:
        publish(engine, f"{each.name}.txraft", each)
    for each in pods:
        engine.start(each)
    wait_until_ready(engine, *pods)
    assert "ignored" not in engine.log(pods[0])

    # Here, only the full names are known.
    tls_dir = pods[0].env["TXRAFT_TLS_DIR"]
    hosts = tmp_path / "hosts"
    mounts = {tls_dir: pods[0].mounts[tls_dir], "/data": (hosts, True)}
    client = Container("client", {"PYTHONPATH": pods[0].env["PYTHONPATH"], "TXRAFT_DATA_DIR": "unused"}, mounts)
    hosts.mkdir()
    names = {f"{each.name}.txraft.default.svc": each for each in pods} | {"txraft-client.default.svc": pods[0]}
    (hosts / "hosts").write_text("".join(f"{engine.address(each.name)} {name}\n" for name, each in names.items()))

    def output(*command):
        return engine.output(client, "sh", "-ec", 'mount --bind /data/hosts /etc/hosts; exec "$@"', "sh", *command)

    service = "txraft-client.default.svc"
    ports = {each["name"]: each["port"] for each in OBJECTS["Service", "txraft-client"]["ports"]}
    operator = "--server", f"{service}:{ports['admin']}", "--tls-dir", tls_dir
    for each in pods[1:]:
        output("raftctl", "transfer", f"{each.name}.txraft", *operator)
    members = json.loads(output("raftctl", "status", "--json", *operator))["members"]
    assert [each["server_id"] for each in members] == [f"{each.name}.txraft:29922" for each in pods], "as in 0.3"
    port = ports["kv" if machine == "kv" else "client"]
    assert [each["client_address"] for each in members] == [f"{name}:{port}" for name in [*names][:3]]
    if machine == "kv":
        for name in (service, f"{pods[2].name}.txraft.default.svc"):
            assert output("python", "-c", REDIS, name, tls_dir, "ca.crt tls.crt tls.key", "SET", "a", "b") == "True\n"
    elif machine == "coordinator":
        assert output("raftctl", "lock", *operator, "nightly", "--", "echo", "held") == "held\n"
    else:
        assert output("python", "-c", TYPED_CLIENT, f"{service}:{port}", tls_dir) == "20\n"


COUNTER = """
import txraft

class Counter(txraft.Machine):
    total: int = 0

    @txraft.command
    def add(self) -> int:
        self.total += {step}
        return self.total
"""


class RealPods(Kubectl):
    """The new code computes another state, and the old code has no archive. So no standby becomes ready."""

    def __init__(self, engine):
        super().__init__()
        self.engine, self.answers, self.results = engine, "", []
        self.containers = {name: pod(engine.directory, at, "counter:Counter") for at, name in enumerate(self.pods)}
        for name, each in self.containers.items():
            publish(engine, f"{name}.txraft", each)
            self.start(each, step=1)
        wait_until_ready(engine, *self.containers.values())

    def start(self, container, step):
        (app := self.engine.directory / f"app-{container.name}-{step}").mkdir()
        (app / "counter.py").write_text(COUNTER.format(step=step))
        container.mounts[WORKDIR] = app, True
        self.engine.start(container)

    def add(self):
        self.results.append(int(self.engine.output(self.containers["txraft-0"], "raftctl", "call", "add")))

    def is_ready(self, name):
        return passes(self.engine, self.containers[name], "readinessProbe")

    def execute(self, name, command):
        done = self.engine.run(self.containers[name], *command)
        self.answers += done.stdout
        return done

    def replace(self, name):
        container = self.containers[name]
        assert self.engine.stop(container) == 0
        if name != "txraft-0":
            shutil.rmtree(container.mounts["/data"][0] / "raft" / "kept-source")
            self.add()
        self.start(container, step=100)


@pytest.mark.full
def test_the_rollout_deploys_code_whose_standbys_are_not_ready(engine, tmp_path):
    issue(tmp_path / "secret", make_authority(), 1)
    pods = RealPods(engine)
    pods.stateful_set["spec"]["minReadySeconds"] = 1
    pods.roll_out()
    pods.add()
    assert "code_differs" in pods.answers
    assert pods.results == [1, 2, 102]


# -- the image


@pytest.mark.full
def test_the_health_check_finds_a_server_that_listens_on_one_address(engine, tmp_path):
    server = Container("n1", {"http_proxy": "http://127.0.0.1:1"}, {"/data": (tmp_path / "data", False)})
    address = engine.address(server.name)
    engine.output(server, "raftctl", "init", "--dir", "/data", address)
    server.command = [*server.command, "--config", f"/data/{address}/raft.conf"]
    checked = engine.run(server, *HEALTH_CHECK)
    assert (checked.returncode, checked.stderr) == (1, "nothing listens on port 29923\n")
    engine.start(server)
    engine.wait_for_line(server, f"{address}:29923 for probes")
    wait_until(lambda: engine.run(server, *HEALTH_CHECK).returncode == 0, "the server is healthy")

    passive = Container("n2", {"TXRAFT_METRICS_PORT": "9100"}, {"/data": (tmp_path / "other", False)})
    passive.command = [*passive.command, "--set", "servers="]
    engine.start(passive)
    engine.wait_for_line(passive, "listening on")
    checked = engine.run(passive, *HEALTH_CHECK)
    assert checked.returncode == 1 and "belongs to no cluster" in checked.stderr


@pytest.mark.full
@pytest.mark.parametrize("moment", ["before Python imports Twisted", "while the server waits for an address"])
def test_process_1_stops_during_its_start(engine, tmp_path, moment):
    env = {"TXRAFT_INTERFACE": "unpublished", "TXRAFT_SERVERS": "unpublished", "TXRAFT_ACCEPT_NO_TLS": "yes"}
    server = Container("n1", env, {"/data": (tmp_path / "data", False)})
    if moment.startswith("before"):
        (tmp_path / "sitecustomize.py").write_text("import os, signal; os.kill(os.getpid(), signal.SIGTERM)")
        env["PYTHONPATH"] = f"{ROOT}:{tmp_path}"
        status = engine.run(server, *server.command).returncode
    else:
        server.command = server.command[server.command.index("twistd") :]
        engine.start(server)
        engine.wait_for_line(server, "trying again")
        status = engine.stop(server)
    assert status == 128 + signal.SIGTERM


# -- Compose


def described_service(name, machine="kv"):
    text = (DEPLOY / "compose.yaml").read_text().replace("MACHINE: kv", f"MACHINE: {machine}")
    return yaml.safe_load(text.replace("$$", "$"))["services"][name]


def service(directory, name, machine="kv"):
    described = described_service(name, machine)
    volumes = [f"{volume}:rw".split(":") for volume in described["volumes"]]
    mounts = {inside: (directory / volume, mode == "ro") for volume, inside, mode, *_ in volumes}
    container = Container(name, described.get("environment", {}), mounts)
    container.command = described.get("command", container.command)
    return container


@pytest.mark.full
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


TICKETS_CLIENT = """
import sys
from tickets import Tickets
from txraft.client import connect
print(connect(Tickets, sys.argv[1], tls_dir="/setup/certs/client").book(sys.argv[2], "ann"))
"""


@pytest.mark.full
def test_the_compose_file_serves_the_class_of_the_tutorial_at_its_published_ports(engine, tmp_path):
    setup, *servers = (service(tmp_path, name, "tickets:Tickets") for name in ("setup", "n1", "n2", "n3"))
    (app := tmp_path / "app").mkdir()
    (app / "tickets.py").write_text(next(each for each in blocks("python", "tutorial.md") if "db: Database" in each))
    for each in (setup, *servers):
        each.mounts[WORKDIR] = app, True
        engine.publish(each.name, each.name)
    engine.output(setup, *setup.command)
    for each in servers:
        engine.start(each)
    for each in servers:
        engine.wait_for_line(each, "Healthy")
    for number, each in enumerate(servers, 1):
        # As on the host: the server is 127.0.0.1, and the names of the containers are unknown.
        (app / "hosts").write_text("127.0.0.1 localhost\n")
        on_host = "sh", "-ec", 'mount --bind hosts /etc/hosts; exec "$@"', "sh"
        host, _, port = described_service(each.name)["ports"][1].split(":")
        assert f"0.0.0.0:{port} for clients" in engine.log(each)
        client = "python", "-c", TICKETS_CLIENT, f"{host}:{port}", f"A{number}"
        assert engine.output(Container(each.name, {}, setup.mounts), *on_host, *client) == f"{number}\n"
    assert engine.stop(servers[0]) == 0


# -- the files of `raftctl init`


@pytest.mark.full
def test_the_ports_are_open_at_a_name_with_only_an_ipv6_address(engine, tmp_path):
    server = Container("n1", {}, {"/data": (tmp_path / "data", False)})
    if engine.run(server, shutil.which("ip"), "address", "add", "fd00::6", "dev", "lo", "nodad").returncode:
        pytest.skip("no IPv6")
    engine.addresses[server.name] = "fd00::6"
    engine.publish("six", server.name)
    engine.output(server, "raftctl", "init", "--dir", "/data", "six")
    # A port for clients may also be bound to the name itself.
    server.command = [*server.command, "--config", "/data/six/raft.conf", "--set", "kv_interface=six"]
    engine.start(server)
    engine.wait_for_line(server, "Healthy")
    connect = "import socket; [socket.create_connection(('six', port)) for port in (8877, 29922, 29923, 29998)]"
    engine.output(server, "python", "-c", connect)
    engine.output(server, "raftctl", "status", "--config", "/data/six/raft.conf")


SCRATCH_HOST = """
mkdir etc; cp -a /etc/passwd /etc/group /etc/login.defs /etc/nsswitch.conf /etc/pam.d /etc/security etc
mount --bind etc /etc
for directory in /opt /usr/local/bin /var /run; do mount -t tmpfs -o mode=755 scratch $directory; done
mkdir -p /etc/systemd/system; ln -s "$1" /opt/txraft; ln -s /bin/echo /usr/local/bin/systemctl; ip link set lo up
runuser -u nobody -- /opt/txraft/bin/python -Ic "import txraft" || exit 77
set -x
"""
INSTALLING = """
/opt/txraft/bin/raftctl init 127.0.0.1 127.0.0.2
mkdir 127.0.0.2/raft-data; touch 127.0.0.2/raft-data/raft.state
sh 127.0.0.2/install.sh 2>&1 | grep "a server has run"
sh 127.0.0.1/install.sh
runuser -u txraft -- sh -ec "cd /etc/txraft; test -r tls/server.key; test ! -w raft.conf; touch raft-data/kept"
runuser -u nobody -- test ! -r /etc/txraft/tls/server.key
echo "# edited" >> /etc/systemd/system/txraft.service
ls -lR --full-time /etc > before
sh 127.0.0.1/install.sh
sh 127.0.0.2/install.sh || echo refused
ls -lR --full-time /etc | diff before -
"""


INSTALLING_ON_A_DISK = """
disk="/var/100% disk"; mkdir "$disk"; mount -t tmpfs -o mode=755 disk "$disk"; mkdir -m 700 "$disk/lost+found"
/opt/txraft/bin/raftctl init --data-dir "$disk" 127.0.0.1
touch "$disk/other"
PATH=/usr/local/bin:/usr/bin:/bin sh 127.0.0.1/install.sh
stat -c "owner %U" "$disk"
rm "$disk/other"
sh 127.0.0.1/install.sh
stat -c "owner %U" "$disk" "$disk/lost+found"
cat /etc/systemd/system/txraft.service.d/data.conf
"""


def install(tmp_path, script):
    """The host's /etc and users are hidden, this environment is /opt/txraft, and systemctl only prints."""
    if os.geteuid() or why_not_possible() or not os.path.exists("/etc/debian_version"):
        pytest.skip("it needs root and namespaces, on Debian")
    (tmp_path / "txraft").symlink_to(ROOT)
    done = run(["unshare", "--mount", "--net", "sh", "-ec", SCRATCH_HOST + script, "sh", sys.prefix], tmp_path)
    if done.returncode == 77:
        pytest.skip("other users can't run this environment")
    assert done.returncode == 0, done.stdout + done.stderr
    return done


@pytest.mark.full
def test_the_install_script_gives_the_server_an_empty_disk_after_a_plain_su(tmp_path):
    done = install(tmp_path, INSTALLING_ON_A_DISK)
    assert re.findall(r"owner (\w+)", done.stdout) == ["root", "txraft", "root"]
    assert done.stderr.count("can't write to /var/100% disk") == 1
    assert done.stdout.endswith('RequiresMountsFor="/var/100%% disk"\n[Service]\nReadWritePaths="-/var/100%% disk"\n')


@pytest.mark.full
def test_the_install_script_replaces_nothing(tmp_path):
    done = install(tmp_path, INSTALLING)
    assert done.stdout.count("enable --now txraft txraft-backup.timer") == 2
    assert done.stdout.endswith("refused\n") and "stays unchanged" in done.stderr


# -- systemd


def line_of(unit, key, directory):
    """Return a command of a unit, for a shell, with the unit's directories replaced by `directory`."""
    line = re.search(rf"(?m)^{key}=(.*)$", (DEPLOY / unit).read_text())[1]
    line = line.replace("/opt/txraft/bin/", "").replace("$$", "$").replace("%%", "%")
    return re.sub("/etc/txraft|/var/lib/txraft-backups", shlex.quote(str(directory)), line)


@pytest.mark.full
@needs_linux("the socket of systemd")
def test_the_units_start_reload_back_up_and_stop_a_server(tmp_path, shell, stack, monkeypatch):
    rpc_port, port, http_port = free_ports(3)
    (tmp_path / "raft.conf").write_text(
        f"servers=127.0.0.1\nrpc_port={rpc_port}\nkv_port={port}\nhttp_server_port={http_port}"
    )
    # The unit's user can't write the list of plugins. Not even root can write this one.
    (tmp_path / "twisted" / "plugins" / "dropin.cache").mkdir(parents=True)
    (tmp_path / "twisted" / "plugins" / "upgraded.py").touch()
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
    assert "plugin cache" not in (tmp_path / "output").read_text()


SLOW_SEND = """
import os, time

def send(job, original=send):
    open(f"started-{job.id}", "x").close()
    while not os.path.exists("proceed"):
        time.sleep(0.01)
    original(job)
"""


@pytest.mark.full
def test_the_worker_unit_finishes_its_running_job_when_it_is_stopped(tmp_path, shell, stack):
    unit = "txraft-worker.service"
    rpc_port, port = free_ports(2)
    machine = next(each for each in blocks("python", "tutorial.md") if "mails: Jobs" in each)
    (tmp_path / "tickets.py").write_text(machine)
    assert run(shell(f"raftctl init --machine tickets:Tickets 127.0.0.1:{rpc_port}"), tmp_path).returncode == 0
    [config] = tmp_path.glob("127.*/raft.conf")
    settings = f"--config {shlex.quote(str(config))} --set client_port={port} --set http_server_port=off"
    stack.enter_context(started(shell(f"twistd -n --pidfile= raftcore {settings}"), tmp_path))

    # The unit's directory. Each job waits for the file `proceed`, so that the signal arrives during a job.
    home, address = tmp_path / "worker", f"127.0.0.1:{port}"
    shutil.copytree(tmp_path / "certs" / "client", home / "tls")
    (home / "tickets.py").write_text(machine)
    program = (DEPLOY / "worker.py").read_text()
    (home / "worker.py").write_text(program.replace("if __name__", SLOW_SEND + "if __name__"))
    line = re.sub(r"10\.0\.0\.1\S+", address, line_of(unit, "ExecStart", home))
    command = shell(line.replace("python", shlex.quote(sys.executable), 1))
    stop_signal = signal.Signals[line_of(unit, "KillSignal", "")]

    tickets_class = runpy.run_path(str(home / "tickets.py"), run_name="tickets")["Tickets"]
    tickets = stack.enter_context(connect(tickets_class, address, DEADLINE_S, str(home / "tls")))
    tickets.book("A1", "ann")
    tickets.book("A2", "bob")
    with started(command, home) as worker:
        wait_until((home / "started-1").exists, "the first job runs")
        worker.send_signal(stop_signal)
        (home / "proceed").touch()
        assert worker.wait(DEADLINE_S) == 0
    assert re.findall(r"mail (\d): Dear (\w+)", (home / "output").read_text()) == [("1", "ann")]
    assert [(job.id, job.state, job.attempt) for job in tickets.mails.listing()] == [(2, "waiting", 0)]

    with started(command, home) as worker:
        wait_until(lambda: not tickets.mails.listing(), "the next worker is idle")
        worker.send_signal(stop_signal)
        assert worker.wait(DEADLINE_S) == 0
    assert re.findall(r"mail (\d)", (home / "output").read_text()) == ["1", "2"]
    assert line_of(unit, "KillMode", "") == "mixed", "or the programs that a job has started get the signal"


def test_systemd_finds_no_mistake_in_the_worker_unit(tmp_path):
    if not shutil.which("systemd-analyze"):
        pytest.skip("it needs systemd-analyze")
    # systemd also checks that the program exists.
    unit = tmp_path / "txraft-worker.service"
    unit.write_text((DEPLOY / unit.name).read_text().replace("/opt/txraft/bin/python", sys.executable))
    done = run(["systemd-analyze", "verify", str(unit)], tmp_path)
    assert (done.returncode, unit.name in done.stderr) == (0, False), done.stderr


@pytest.mark.parametrize("unit", ["txraft.service", "txraft-backup.service", "txraft-worker.service"])
def test_systemd_rates_the_units_as_ok(unit, tmp_path):
    if not shutil.which("systemd-analyze") or "--offline" not in run(["systemd-analyze", "--help"], tmp_path).stdout:
        pytest.skip("it needs systemd 250 or newer")
    done = run(["systemd-analyze", "security", "--offline=true", "--threshold=30", str(DEPLOY / unit)], tmp_path)
    assert (done.returncode, "ignoring" in done.stderr.lower()) == (0, False), done.stdout + done.stderr


# From systemd.exec(5) of systemd 252.
IMPLY_NO_NEW_PRIVILEGES = """
DynamicUser LockPersonality MemoryDenyWriteExecute PrivateDevices ProtectClock ProtectHostname ProtectKernelLogs
ProtectKernelModules ProtectKernelTunables RestrictAddressFamilies RestrictNamespaces RestrictRealtime RestrictSUIDSGID
SystemCallArchitectures SystemCallFilter SystemCallLog
"""


def test_the_lines_for_sudo_turn_off_each_setting_that_forbids_new_privileges():
    [lines] = [each for each in blocks("systemd", "troubleshoot.md") if "NoNewPrivileges" in each]
    used = set(re.findall(r"^(\w+)=", (DEPLOY / "txraft.service").read_text(), re.MULTILINE))
    turned_off = set(re.findall(r"^(\w+)=(?:no)?$", lines, re.MULTILINE))
    assert turned_off == used & {"NoNewPrivileges", *IMPLY_NO_NEW_PRIVILEGES.split()}


@pytest.mark.parametrize("unit", ["txraft.service", "txraft-worker.service"])
def test_the_unit_goes_on_if_the_kernel_kills_a_child(unit):
    assert line_of(unit, "OOMPolicy", "") == "continue"
