"""examples/hotel keeps each booking, once, while its copies are killed and its tables are migrated."""

import contextlib
import datetime as dt
import importlib
import itertools
import json
import random
import shutil
import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

import txraft
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, free_ports, run, started, wait_until
from tests.support.real_servers import three_servers
from txraft.admin.cli import raftctl
from txraft.testing import InMemory

EXAMPLE = ROOT / "examples" / "hotel"
ROOMS = {1: 8000, 2: 9000, 3: 12000}


def wish(room, day, nights=2, guest="ann"):
    return {"guest": guest, "room": room, "arrival": str(dt.date(2030, 1, 1) + dt.timedelta(day)), "nights": nights}


def all_pages(get, query="limit=7"):
    found, after = [], 0
    while after is not None:
        page = get(f"/bookings?after={after}&{query}").json()
        found, after = found + page["bookings"], page["after"]
    return found


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:Using `httpx` with")
def test_the_service_in_memory(monkeypatch):
    from fastapi.testclient import TestClient

    monkeypatch.syspath_prepend(EXAMPLE)
    for name in ("app", "hotel", "hotel_v1"):
        # Other tests have modules of these names. Both steps are undone at the end.
        monkeypatch.setitem(sys.modules, name, None)
        monkeypatch.delitem(sys.modules, name)
    app = importlib.import_module("app")
    cluster = InMemory(app.Hotel, workers_wait=True)
    monkeypatch.setattr(txraft, "serve", cluster.serve)
    with TestClient(app.app) as web:

        def book(reference, *arguments, **more):
            answer = web.put(f"/bookings/by-reference/{reference}", json=wish(*arguments) | more)
            return answer.json() if answer.is_success else -answer.status_code

        assert web.put("/rooms/1", json={"cents": 8000}).status_code == 204
        assert [book("a", 1, 2), book("a", 1, 2), book("b", 1, 1), book("c", 1, 0)] == [1, 1, -409, 2]
        assert cluster.connect().mails.totals().put == 2, "the refused booking has left no night and no mail"
        wrong = [book("d", 9, 9), book("d", 1, 9, 0), book("d", 2**63, 9), book("d", 1, 9, arrival="9999-12-31")]
        assert wrong == [-422] * 4
        assert (web.delete("/bookings/1").status_code, book("b", 1, 2, guest="bob")) == (204, 3)
        assert [book(f"e{day}", 1, day, 1) for day in range(10, 30)] == [*range(4, 24)]
        assert [each["id"] for each in all_pages(web.get)] == [*range(2, 24)]
        wait_until(lambda: all(each["is_mailed"] for each in all_pages(web.get)), "all mails are sent")
        bob = wish(1, 2, guest="bob") | {"id": 3, "is_mailed": True, "cents": 16000}
        assert all_pages(web.get, "guest=bob") == [bob]


class Hotels:
    """Copies of the example. They begin with version 1."""

    def __init__(self, directory, stack, count):
        self.copies = three_servers(directory, "state_machine=hotel:Hotel", port_key="client_port")[:count]
        self._ports, self._stack = free_ports(count), stack
        self._http = stack.enter_context(httpx.Client(trust_env=False, timeout=DEADLINE_S))
        if count == 1:
            config = self.copies[0].directory / "raft.conf"
            config.write_text((EXAMPLE / "raft.conf").read_text() + "\n".join(config.read_text().splitlines()[1:-1]))
        for number, copy in enumerate(self.copies):
            config = copy.directory / "raft.conf"
            config.write_text(config.read_text().replace("port=off", f"port={free_ports(1)[0]}"))
            shutil.copy(EXAMPLE / "app.py", copy.directory)
            shutil.copy(EXAMPLE / "hotel_v1.py", copy.directory / "hotel.py")
            self.start(number)
        for room, cents in ROOMS.items():
            assert self.insist("PUT", f"/rooms/{room}", {"cents": cents}).status_code == 204

    def start(self, number):
        line = [sys.executable, "-B", "-m", "uvicorn", "app:app", "--port", str(self._ports[number]), "--no-access-log"]
        self.copies[number].process = self._stack.enter_context(started(line, self.copies[number].directory))

    def kill_and_start(self, number, with_version_2=False):
        copy = self.copies[number]
        copy.process.kill()
        copy.process.wait()
        for name in ("hotel.py", "hotel_v1.py") if with_version_2 else ():
            shutil.copy(EXAMPLE / name, copy.directory)
        self.start(number)
        self.insist("GET", "/bookings", ports=[self._ports[number]])

    def insist(self, method, path, body=None, ports=()):
        """Repeat a request as a client should: after a broken connection, and after 503."""
        answers = []

        def is_answered():
            with contextlib.suppress(httpx.TransportError):
                url = f"http://127.0.0.1:{random.choice(ports or self._ports)}{path}"
                answers.append(self._http.request(method, url, json=body))
            return answers and answers[-1].status_code != 503

        wait_until(is_answered, f"an answer to {path}")
        return answers[-1]

    def book(self, reference, body):
        answer = self.insist("PUT", f"/bookings/by-reference/{reference}", body)
        assert answer.status_code in (200, 409), answer.text
        return answer.json() if answer.is_success else None

    def bookings(self):
        return all_pages(lambda path: self.insist("GET", path), "limit=100")

    def raftctl(self, *words):
        done = run([*RAFTCTL, *words], self.copies[0].directory)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def require(self, booked):
        """Wait for the migration and the mails. Then the hotel must have exactly these bookings, by id."""
        wait_until(lambda: all(each["is_mailed"] and each["cents"] for each in self.bookings()), "mails and prices")
        assert self.bookings() == [
            body | {"id": id, "is_mailed": True, "cents": body["nights"] * ROOMS[body["room"]]}
            for id, body in sorted(booked.items())
        ]
        assert not any("Traceback" in (copy.directory / "output").read_text() for copy in self.copies)


@pytest.mark.full
@pytest.mark.process
def test_a_kill_a_migration_a_repair_and_an_export(tmp_path, stack, capsys):
    hotels = Hotels(tmp_path, stack, 1)
    booked = {hotels.book(room, wish(room, 0)): wish(room, 0) for room in ROOMS}
    assert hotels.book("late", wish(1, -1)) is None
    wait_until(lambda: all(each["is_mailed"] for each in hotels.bookings()), "no job has to wait for its lease's end")
    hotels.kill_and_start(0, with_version_2=True)
    said = hotels.raftctl("sql", "--write", "UPDATE bookings SET guest = 'bob' WHERE id = 2")
    assert said.startswith("Changed 1 row at entry ")
    booked[2]["guest"] = "bob"
    hotels.require(booked)

    backup, path = str(tmp_path / "backup"), tmp_path / "hotel.sqlite"
    hotels.raftctl("backup", backup)
    assert raftctl.main(["export", backup, str(path)]) == 0
    with contextlib.closing(sqlite3.connect(path)) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        rows = db.execute("SELECT guest, cents FROM bookings ORDER BY id").fetchall()
    assert rows == [("ann", 16000), ("bob", 18000), ("ann", 24000)]
    content, other = path.read_bytes(), tmp_path / "other"
    for source, target, message in [
        (backup, path, "exists"),
        (path, other, str(path)),
        (f"{backup}s", other, f"{backup}s"),
        (backup, other / "file", "its directory doesn't exist"),
    ]:
        assert raftctl.main(["export", str(source), str(target)]) == 1
        assert message in capsys.readouterr().err
    assert (path.read_bytes(), other.exists()) == (content, False)


@pytest.mark.full
@pytest.mark.process
def test_each_booking_counts_once_through_kills_and_a_rolling_migration(tmp_path, stack):
    hotels, booked, refused, is_over = Hotels(tmp_path, stack, 3), {}, [], []

    def guest(name):
        rng = random.Random(name)
        for number in itertools.takewhile(lambda _: not is_over, itertools.count()):
            body = wish(rng.choice([*ROOMS]), 4 * number + rng.randrange(6), rng.randint(1, 4), name)
            if (id := hotels.book(f"{name}-{number}", body)) is None:
                refused.append(body)
            else:
                assert booked.setdefault(id, body) is body

    with ThreadPoolExecutor() as pool:
        guests = [pool.submit(guest, name) for name in ("ann", "bob", "cat")]
        try:
            for step in range(7):
                goal = len(booked) + 10
                wait_until(lambda: len(booked) >= goal or any(each.done() for each in guests), "bookings go on")  # noqa: B023
                if step < 6:
                    hotels.kill_and_start(step % 3, with_version_2=step >= 2)
        finally:
            is_over.append(True)
        for each in guests:
            each.result()
    hotels.require(booked)
    [[nights]] = json.loads(hotels.raftctl("sql", "--json", "SELECT count(*) FROM nights"))["rows"]
    assert refused and nights == sum(body["nights"] for body in booked.values())
    hotels.raftctl("check")
    print(f"{len(booked)} bookings, {len(refused)} refused")
