"""The HTTP API of real servers, called by real clients."""

import asyncio
import contextlib
import json
import pathlib
import random
import shutil
import socket
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException

import httpx
import pytest

import txraft
from tests.support.awkward import Awkward
from tests.support.processes import RAFTCTL, TWISTD, environment, free_ports, run, wait_until
from tests.support.real_servers import Server, last_term_as_leader, three_servers
from txraft.admin.cli.certs import write_certificates

pytestmark = [pytest.mark.process, pytest.mark.full]

ROOT = pathlib.Path(__file__).parents[3]
BANK, SHOP = ROOT / "examples" / "bank", ROOT / "examples" / "shop"

SCHEMATHESIS = """
# The document has no links. In those that Schemathesis guesses, it doesn't write a parameter with `content` as JSON.
[phases.stateful]
enabled = false

# A method may raise an exception, and Schemathesis repeats keys with other arguments.
[checks.positive_data_acceptance]
expected-statuses = ["2xx", "409", "422"]

# No schema can say what a cron expression or a time zone is.
[[operations]]
include-path = "/call/schedule.add"
checks.positive_data_acceptance.expected-statuses = ["2xx", "400", "409", "422"]

# These return tuples. Schemathesis 4.32 rewrites `prefixItems` in a response's schema, and then refuses its own result.
[[operations]]
include-path-regex = "/call/(rows|mails.claim_next|mails.finish_and_claim)$"
enabled = false
"""


def post(port, name, arguments, **headers):
    """Return the status and the JSON, or 0 and None if the connection fails."""
    with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=40)) as connection:
        try:
            connection.request(
                "POST", f"/call/{name}", json.dumps(arguments), {"Content-Type": "application/json", **headers}
            )
            response = connection.getresponse()
            return response.status, json.loads(response.read())
        except (OSError, HTTPException):
            return 0, None


@contextlib.contextmanager
def one_server(directory, machine, path, *settings, admin_port="off", prepare=lambda: None):
    """Yield the URL of a cluster of one."""
    api_port, client_port, rpc_port = free_ports(3)
    lines = f"servers=127.0.0.1\nrpc_port={rpc_port}\nclient_port={client_port}\nhttp_server_port={admin_port}\n"
    (directory / "raft.conf").write_text("\n".join([f"{lines}api_port={api_port}\nstate_machine={machine}", *settings]))
    prepare()
    with contextlib.ExitStack() as stack:
        Server(directory, api_port, rpc_port, paths=(path,)).start(stack)
        wait_until(lambda: post(api_port, "none", {})[0] == 404, "the server answers")
        yield f"http://127.0.0.1:{api_port}"
    assert "Traceback" not in (directory / "output").read_text()


@pytest.mark.parametrize(("count", "kills"), [(200, 1), (2000, 10)])
def test_deposits_that_are_repeated_through_kills_of_the_leader_count_once_each(tmp_path, count, kills):
    servers = three_servers(tmp_path, "state_machine=bank:Bank", "snapshot_log_bytes=64KiB", port_key="api_port")
    numbers, answers, failures = iter(range(count)), {}, []

    def deposit(number, rng):
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            key = {"Idempotency-Key": f"deposit-{number}"}
            status, answer = post(rng.choice(servers).client_port, "deposit", {"account": "ann", "amount": 1}, **key)
            if status == 200:
                return answer
            assert status in (0, 503, 504), answer
            failures.append(status)
            time.sleep(0.02)
        raise TimeoutError(number)

    def work(seed):
        rng = random.Random(seed)
        for number in numbers:
            answers[number] = deposit(number, rng)
            assert deposit(number, rng) == answers[number]

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(8) as pool:
        for server, client_port in zip(servers, free_ports(3), strict=True):
            with (server.directory / "raft.conf").open("a") as file:
                file.write(f"client_port={client_port}\n")
            server.paths = (BANK,)
            server.start(stack)
        workers = [pool.submit(work, seed) for seed in range(8)]
        for kill in range(kills):
            goal = (kill + 1) * count // (kills + 2)
            wait_until(lambda goal=goal: len(answers) >= goal or any(each.done() for each in workers), "deposits", 120)
            leader = max(servers, key=last_term_as_leader)
            leader.kill()
            leader.start(stack)
        for worker in workers:
            worker.result()
        # Each result is a balance, so each one shows the place of its deposit.
        assert sorted(answers.values()) == [*range(1, count + 1)]
        for server in servers:
            server.kill()
            server.start(stack)
        old = range(0, count, 20)
        assert [deposit(number, random.Random(number)) for number in old] == [answers[number] for number in old]
        assert deposit(count, random.Random(0)) == count + 1
    assert failures


@pytest.mark.parametrize("needs_certificate", [True, False])
def test_an_embedded_server_has_the_tls_and_the_users_of_clients(tmp_path, needs_certificate):
    api_port, client_port, rpc_port, admin_port = free_ports(4)
    certs, server_id = tmp_path / "certs", f"127.0.0.1:{rpc_port}"
    write_certificates(str(certs), [server_id], ["app"], operators=["root"])
    ports = {"api_port": api_port, "client_port": client_port, "rpc_port": rpc_port, "http_server_port": admin_port}
    settings = {"data_dir": tmp_path / "data", "tls_dir": certs / server_id, **ports}

    def status(owner=None, path="/call/anything", scheme="https", **options):
        context = ssl.create_default_context(cafile=certs / "app" / "ca.pem")
        if owner:
            [key] = (certs / owner).glob("*.key")
            context.load_cert_chain(key.with_suffix(".pem"), key)
        try:
            url = f"{scheme}://127.0.0.1:{api_port}{path}"
            return httpx.post(url, verify=context, trust_env=False, timeout=30, **options).status_code
        except httpx.TransportError:
            return 0

    def as_clients():
        assert [status("app"), status(), status(scheme="http")] == [200, 0, 0]
        assert status("root", "/v1/snapshot") == 404
        admin = ["--server", f"127.0.0.1:{admin_port}", "--tls-dir", str(certs / "root")]
        subprocess.run([*RAFTCTL, "user", "add", "ann", *admin], input=b"open sesame", env=environment(), check=True)
        ann = {"auth": ("ann", "open sesame")}
        assert [status("root"), status(server_id), status("app", **ann)] == [401, 401, 200]
        assert [status(**ann), status()] == ([0, 0] if needs_certificate else [200, 401])

    async def main():
        async with txraft.serve(None, Awkward, accept_no_client_certificate=not needs_certificate, **settings):
            await asyncio.to_thread(as_clients)

    asyncio.run(main())


def test_a_restored_backup_has_the_keys(tmp_path):
    old, new, [admin_port] = tmp_path / "old", tmp_path / "new", free_ports(1)

    def deposit(url, key):
        return post(int(url.rpartition(":")[2]), "deposit", {"account": "ann", "amount": 5}, **{"Idempotency-Key": key})

    def restore():
        assert run([*RAFTCTL, "restore", "../bank.backup", "--config", "raft.conf"], new, str(BANK)).returncode == 0

    old.mkdir(), new.mkdir()
    with one_server(old, "bank:Bank", BANK, admin_port=admin_port) as url:
        assert deposit(url, "one") == (200, 5)
        assert run([*RAFTCTL, "backup", "../bank.backup", "--config", "raft.conf"], old).returncode == 0
    with one_server(new, "bank:Bank", BANK, prepare=restore) as url:
        assert [deposit(url, "two"), deposit(url, "one")] == [(200, 10), (200, 5)]


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (["api_port=8080"], "api_port needs a typed class"),
        (["state_machine=shop:Shop", "api_port=8080", "api_parts=charge"], "did you mean charges"),
        (["state_machine=shop:Shop", "api_port=29921"], "are the same port"),
        (["state_machine=shop:Shop", "api_port=29922"], "are the same port"),
    ],
)
def test_a_wrong_configuration_is_refused_with_its_line(tmp_path, settings, words):
    (tmp_path / "raft.conf").write_text("\n".join(["servers=127.0.0.1", *settings]))
    done = run([*TWISTD, "raftcore", "--config", "raft.conf", "--check-config"], tmp_path, str(SHOP))
    assert done.returncode != 0
    assert words in done.stderr
    assert f"raft.conf:{len(settings) + 1}" in done.stderr


def test_a_port_in_use_is_reported_with_its_line(tmp_path):
    api_port, client_port, rpc_port = free_ports(3)
    lines = [f"api_port={api_port}", f"client_port={client_port}", f"rpc_port={rpc_port}", "http_server_port=off"]
    (tmp_path / "raft.conf").write_text("\n".join([*lines, "state_machine=bank:Bank"]))
    with socket.create_server(("127.0.0.1", api_port)):
        done = run([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"], tmp_path, str(BANK))
    assert f"raft.conf:1: Couldn't listen on 127.0.0.1:{api_port}" in done.stdout + done.stderr


@pytest.mark.skipif(not shutil.which("schemathesis"), reason="needs the program schemathesis")
@pytest.mark.parametrize(
    ("machine", "path", "settings"),
    [
        ("shop:Shop", SHOP, []),
        ("tests.support.reporting_shop:Shop", ROOT, ["api_parts=mails,locks,schedule"]),
        ("tests.support.awkward:Awkward", ROOT, []),
    ],
    ids=["shop", "parts", "awkward"],
)
def test_schemathesis_finds_no_server_error_and_no_answer_outside_the_schema(tmp_path, machine, path, settings):
    (tmp_path / "schemathesis.toml").write_text(SCHEMATHESIS)
    with one_server(tmp_path, machine, path, "idempotency_age=1s", *settings) as url:
        options = "--checks all --max-examples 50 --seed 1 --generation-database none --suppress-health-check all"
        command = ["schemathesis", "run", f"{url}/openapi.json", *options.split()]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=1500)
    print(done.stdout)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(
    not shutil.which("openapi-typescript"), reason="needs npm's openapi-typescript, openapi-fetch and typescript"
)
def test_a_client_that_is_generated_for_typescript_calls_the_bank(tmp_path):
    (tmp_path / "node_modules").symlink_to(pathlib.Path(shutil.which("openapi-typescript")).resolve().parents[2])
    shutil.copy(pathlib.Path(__file__).with_name("generated_client.mts"), tmp_path)
    with one_server(tmp_path, "bank:Bank", BANK) as url:
        script = f"import('./generated_client.mjs').then(it => it.run('{url}')).then(it => console.log('%j', it))"
        for command in (
            ["openapi-typescript", f"{url}/openapi.json", "-o", "bank.d.ts"],
            ["tsc", "--strict", "--module", "nodenext", "--target", "es2022", "generated_client.mts"],
            ["node", "-e", script],
        ):
            done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
            assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout) == [5, 5, 5, "ValueError", "amount"]
