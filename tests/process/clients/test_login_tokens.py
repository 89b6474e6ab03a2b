"""Real servers issue login tokens that nobody can guess, and that expire although nobody writes."""

import base64
import json
import pathlib
import shutil
import threading
import time
import urllib.request
from datetime import UTC, datetime
from random import Random

import pytest

import txraft
from tests.support import logins
from tests.support.deployed import deploy, stop
from tests.support.logins import Logins
from tests.support.processes import DEADLINE_S, RAFTCTL, free_ports, run, wait_until
from txraft.client import connect, stale, watch
from txraft.storage.backup_file import open_backup
from txraft.typed.replica.chunks import heads

SOURCE = pathlib.Path(logins.__file__).read_text()
SETTINGS = "state_machine=bank:Logins", "min_election_timeout=1000", "max_election_timeout=2000", "check_percent=0"
EXPIRED = "FROM logins WHERE expires < unixepoch('now', 'subsec')"


def client_of(*servers):
    return connect(Logins, ",".join(f"127.0.0.1:{server.client_port}" for server in servers), timeout=DEADLINE_S)


def output_of(server, *words):
    done = server.raftctl(*words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def secret_in(path):
    with open_backup(str(path)) as reader:
        return heads.decode(reader.next_chunk()).in_force.secret


def last_index(server):
    return json.loads(server.get("/v1/log?count=1")[1])["last_index"]


@pytest.mark.gate
def test_a_token_expires_on_three_servers_that_nobody_writes_to(tmp_path, stack):
    api_ports = {}

    def add_api_port(server):
        [api_ports[server]] = free_ports(1)
        with (server.directory / "raft.conf").open("a") as file:
            print(f"api_port={api_ports[server]}", file=file)

    def answers(server, token):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{api_ports[server]}/call/is_valid?token={token}") as answer:
            over_http = json.load(answer)
        with client_of(server) as client:
            return {over_http, stale(client.is_valid)(token), client.is_valid(token)}

    servers = deploy(tmp_path, stack, source=SOURCE, settings=SETTINGS, prepare=add_api_port)
    client = stack.enter_context(client_of(*servers))
    lasting, brief = client.log_in(3600), client.log_in(2)
    before = max(map(last_index, servers))
    wait_until(lambda: all(answers(server, brief) == {False} for server in servers), "the token expires")
    assert [answers(server, lasting) for server in servers] == [{True}] * 3
    assert "1" in output_of(servers[0], "sql", f"SELECT count(*) AS n {EXPIRED}").split()
    assert "Would change 1 row" in output_of(servers[0], "sql", "--write", "--dry-run", f"DELETE {EXPIRED}")
    asked = datetime.now(UTC)
    of_sql, now, _ = client.slow_clocks()
    assert of_sql == f"{now:%Y-%m-%d %H:%M:%S}" and -0.5 < (now - asked).total_seconds() < DEADLINE_S
    assert len({lasting, brief, client.draw(), client.draw()}) == 4
    assert max(map(last_index, servers)) == before


@pytest.mark.full
def test_a_watch_of_the_clock_waits_for_a_change(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, SOURCE, SETTINGS)
    client, stamps = stack.enter_context(client_of(server)), []

    def collect():
        for stamp in watch(client.stamp):
            stamps.append(stamp)
            if client.tokens():
                return

    (thread := threading.Thread(target=collect, daemon=True)).start()
    wait_until(lambda: stamps and client.stamp() > stamps[0] + 1, "a second has passed")
    client.log_in(1)
    thread.join(DEADLINE_S)
    assert not thread.is_alive() and len(stamps) <= 3


@pytest.mark.full
def test_a_new_watch_doesnt_get_the_time_of_an_earlier_one(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, SOURCE, SETTINGS)
    client = stack.enter_context(client_of(server))
    first = next(iter(watch(client.stamp)))
    wait_until(lambda: client.stamp() > first, "the clock has advanced")
    assert next(iter(watch(client.stamp))) > first


@pytest.mark.full
def test_a_restart_doesnt_stop_the_time_of_day(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, SOURCE, SETTINGS)
    with client_of(server) as client:
        client.log_in(1)
        written = client.stamp()
        wait_until(lambda: client.stamp() > written + 3, "three seconds have passed")
    stop(server)
    server.start()
    server.wait_until_ready()
    with client_of(server) as client:
        restarted = client.stamp()
        wait_until(lambda: client.stamp() > restarted + 1 and time.time() - client.stamp() < 0.5, "the present")


@pytest.mark.full
def test_the_secret_stays_in_the_data_and_survives_replays_and_restores(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, SOURCE, SETTINGS[:-1])
    with client_of(server) as client:
        issued = [client.log_in(3600), client.log_in(3600)]
    entries = json.loads(server.get("/v1/log?first=1")[1])["entries"]
    public = {Random(f"{each['index']} {each['time_ms']}").randbytes(16).hex() for each in entries}
    assert len(public) > 3 and public.isdisjoint(issued)

    # A crash and changed code: the source archive replays the commands.
    server.kill()
    stored = run([*RAFTCTL, "log", "raft-data", "--json"], server.directory).stdout.splitlines()
    data, first_log = b"".join(base64.b64decode(json.loads(line)["data"]) for line in stored), server.output
    server.start(SOURCE.replace("randbytes(16)", "randbytes(8)"))
    server.wait_until_ready()
    with client_of(server) as client:
        issued.append(client.log_in(3600))
        assert client.tokens() == issued and len(issued[-1]) == 16

    output_of(server, "backup", "whole.backup")
    last_call = output_of(server, "log", "--grep", "log_in").splitlines()[-1].split()[0]
    assert ", verified." in output_of(server, "backup", "--before", last_call, "earlier.backup")
    assert txraft.load_backup(Logins, server.directory / "earlier.backup").tokens() == issued[:2]
    secret = secret_in(server.directory / "whole.backup")
    assert len(secret) == 32 and secret_in(server.directory / "earlier.backup") == secret

    assert b"hidden" in data and secret not in data
    entries = json.loads(server.get("/v1/log?first=1&payloads=true")[1])["entries"]
    shown = [first_log, server.output, *(each["payload"] for each in entries)]
    shown += [output_of(server, *words.split()) for words in ("log --all --full", "status --json", "show")]
    spellings = secret.hex(), repr(secret)[2:-1], secret.decode(errors="backslashreplace")
    assert [text for text in shown if any(each in text for each in spellings)] == []

    stop(server)
    shutil.rmtree(server.directory / "raft-data")
    restored = run([*RAFTCTL, "restore", "earlier.backup", "--config", "raft.conf"], server.directory)
    assert restored.returncode == 0, restored.stderr
    server.start()
    server.wait_until_ready()
    with client_of(server) as client:
        assert client.log_in(1) not in issued and client.tokens()[:-1] == issued[:2]
    output_of(server, "backup", "restored.backup")
    assert secret_in(server.directory / "restored.backup") == secret
