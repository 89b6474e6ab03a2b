"""Programs with an embedded server get changed code."""

from __future__ import annotations

import itertools
import re
import signal
import sys
import threading

import attrs
import httpx
import pytest

from tests.support.deployed import LIMITED, OLD, VERSION_2, Deployed, balance, deposit_5020
from tests.support.processes import DEADLINE_S, TWISTD, free_ports, run, started, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

APP = """
from contextlib import asynccontextmanager

import txraft
from bank import Bank
from fastapi import FastAPI, Request


@asynccontextmanager
async def lifespan(app):
    async with txraft.serve("raft.conf", Bank) as server:
        yield {"server": server}


app = FastAPI(lifespan=lifespan)


@app.post("/accounts/{account}")
async def deposit(account: str, amount: int, request: Request) -> int:
    return await request.state.server.call(Bank.deposit, account, amount)
"""
ASYNCIO = """
import asyncio, signal, sys, txraft
from bank import Bank

async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with txraft.serve("raft.conf", Bank, **eval(sys.argv[1])) as server:
        print("balance", await server.call(Bank.balance, "ann"), flush=True)
        await asyncio.Future()

asyncio.run(main())
"""
TAC = """
from bank import Bank
from twisted.application.service import Application
from txraft import RaftService

application = Application("bank")
RaftService("raft.conf", Bank).setServiceParent(application)
"""
REACT = """
from bank import Bank
from twisted.internet.defer import Deferred
from twisted.internet.task import react
from txraft import RaftService

async def main(reactor):
    server = RaftService("raft.conf", Bank)
    server.startService()
    reactor.addSystemEventTrigger("before", "shutdown", server.stopService)
    await Deferred()

react(main)
"""
RENAMED = OLD.replace("balances", "totals").replace(
    "from txraft import", "import bank_v1\nfrom txraft import migration,"
)
RENAMED += """
    version = 2

    @migration
    def from_version_1(self, old: bank_v1.Bank) -> None:
        self.totals = old.balances
"""


@attrs.define(eq=False)
class Program(Deployed):
    web_port: int = 0

    def run(self, source, *arguments):
        (self.directory / "bank.py").write_text(source)
        (self.directory / "output").write_text("")
        self.process = self.stack.enter_context(started([sys.executable, "-B", *arguments], self.directory))

    def run_uvicorn(self, source, *more):
        self.run(source, "-m", "uvicorn", "app:app", "--port", str(self.web_port), "--no-access-log", *more)

    def end(self, number=signal.SIGTERM):
        self.process.send_signal(number)
        self.process.wait(DEADLINE_S)


def configure(directory, stack, count):
    ports = free_ports(4 * count)
    programs = [
        Program(directory / f"n{at}", stack, *ports[at::count][:3], None, ports[at::count][3]) for at in range(count)
    ]
    for each in programs:
        each.directory.mkdir()
        lines = [f"servers={','.join(one.server_id for one in programs)}", f"rpc_port={each.rpc_port}"]
        lines += [f"client_port={each.client_port}", f"http_server_port={each.http_port}", ""]
        for name, text in {"raft.conf": "\n".join(lines), "app.py": APP, "bank.tac": TAC}.items():
            (each.directory / name).write_text(text)
    return programs


UVICORN = ["-m", "uvicorn", "app:app", "--port", "PORT"]
GUNICORN = ["-m", "gunicorn", "app:app", "-k", "uvicorn.workers.UvicornWorker", "-w", "2", "-b", "127.0.0.1:PORT"]


@pytest.mark.parametrize(
    ("arguments", "number"),
    [
        pytest.param(["-c", ASYNCIO, "{}"], signal.SIGINT, id="asyncio, Ctrl-C"),
        pytest.param(["-c", ASYNCIO, "{}"], signal.SIGTERM, id="asyncio, SIGTERM"),
        pytest.param(UVICORN, signal.SIGTERM, id="uvicorn"),
        pytest.param([*UVICORN, "--workers", "2"], signal.SIGTERM, id="uvicorn with workers"),
        pytest.param(GUNICORN, signal.SIGTERM, id="gunicorn"),
        pytest.param([*TWISTD[1:], "-n", "--pidfile=", "-y", "bank.tac"], signal.SIGTERM, id="tac"),
        pytest.param(["-c", REACT], signal.SIGINT, id="react"),
    ],
)
def test_a_clean_end_of_the_program_lets_changed_code_keep_the_balance(tmp_path, stack, arguments, number):
    [program] = configure(tmp_path, stack, 1)
    arguments = [word.replace("PORT", str(program.web_port)) for word in arguments]
    for source in (OLD, LIMITED):
        program.run(source, *arguments)
        try:
            program.wait_until_ready()
            if source is OLD:
                deposit_5020(program)
            assert balance(program) == 5020
        finally:
            # After SIGKILL, workers would stay behind.
            program.end(number)


def test_a_refusal_reaches_the_program_and_names_the_keyword(tmp_path, stack):
    [program] = configure(tmp_path, stack, 1)
    program.run(OLD, "-c", ASYNCIO, "{}")
    deposit_5020(program)
    program.kill()
    program.lose_kept_source()
    (program.directory / "bank.py").write_text(LIMITED)
    error = run([sys.executable, "-B", "-c", ASYNCIO, "{}"], program.directory).stderr.splitlines()[-1]
    assert re.match(
        r"txraft.errors.(Stopped|Unavailable): .*the code has changed \(in bank\).*Start the old code", error
    )
    [keyword] = re.findall(r'`(accept_changed_code="\w+")`', error)
    program.run(LIMITED, "-c", ASYNCIO, f"dict({keyword})")
    program.wait_for("balance 20\n")


OLD_WORKER = """
import os, sys, txraft
from bank import Bank

os.environ["SERVER_SOFTWARE"] = "gunicorn"
with txraft.serve("raft.conf", Bank) as server:
    print("joined with", server.call_blocking(Bank.balance, "ann") if sys.argv[1] == "True" else "no call", flush=True)
    print(server.when_failed())
    print("balance", server.call_blocking(Bank.deposit, "ann", 1))
"""


@pytest.mark.parametrize(("has_called", "result"), [(True, "balance 5021"), (False, "Stopped: this server has")])
def test_an_old_worker_that_takes_over_too_late_calls_the_servers_that_it_knows(tmp_path, stack, has_called, result):
    *others, last = programs = configure(tmp_path, stack, 3)
    for program in programs:
        program.run(OLD, "-c", ASYNCIO, "{}")
    deposit_5020(*programs)
    for program in others:
        program.wait_for("balance")
        program.end()
        program.run(VERSION_2, "-c", ASYNCIO, "{}")
        program.wait_until_ready()
    worker = stack.enter_context(started([sys.executable, "-B", "-c", OLD_WORKER, str(has_called)], last.directory))
    last.wait_for("joined with")
    last.end()
    worker.wait(DEADLINE_S)
    assert "this server has version 1 of Bank" in last.output
    assert result in last.output


class Requests:
    """Threads that deposit 1 again and again, each into its own account. Like a load balancer, they try each copy."""

    def __init__(self, stack, programs, threads=3):
        self.totals = {f"load{number}": [] for number in range(threads)}
        self.errors = []
        self._programs, self._is_over = programs, threading.Event()
        self._threads = [threading.Thread(target=self._work, args=[name], daemon=True) for name in self.totals]
        stack.callback(self._is_over.set)
        for thread in self._threads:
            thread.start()

    def _work(self, account):
        with httpx.Client(trust_env=False, timeout=DEADLINE_S, headers={"Connection": "close"}) as http:
            for program in itertools.cycle(self._programs):
                if self._is_over.wait(0.005):
                    return
                try:
                    answer = http.post(f"http://127.0.0.1:{program.web_port}/accounts/{account}?amount=1")
                    self.totals[account].append(answer.raise_for_status().json())
                except (httpx.ConnectError, httpx.ReadError, httpx.RemoteProtocolError):
                    # This copy is down, or has closed a connection without reading the request.
                    continue
                except Exception as error:
                    self.errors.append(error)

    def go_on(self):
        goals = [(totals, len(totals) + 12) for totals in self.totals.values()]
        wait_until(lambda: self.errors or all(len(totals) >= goal for totals, goal in goals), "more deposits")
        assert not self.errors

    def end(self):
        self.go_on()
        self._is_over.set()
        for thread in self._threads:
            thread.join(DEADLINE_S)
        assert not self.errors


@pytest.mark.parametrize("source", [RENAMED, LIMITED], ids=["migration", "standby"])
def test_a_fastapi_program_is_deployed_under_load(tmp_path, stack, source):
    programs = configure(tmp_path, stack, 3)
    for program in programs:
        program.run_uvicorn(OLD)
    for program in programs:
        program.wait_until_ready()
    deposit_5020(*programs)
    requests = Requests(stack, programs)
    for program in programs:
        requests.go_on()
        program.end()
        requests.go_on()
        (program.directory / "bank_v1.py").write_text(OLD)
        program.run_uvicorn(source)
        program.wait_until_ready()
        # Also on standby, the new copy answers.
        url = f"http://127.0.0.1:{program.web_port}/accounts/ann?amount=0"
        program.wait_for("Uvicorn running")
        assert httpx.post(url, trust_env=False, timeout=DEADLINE_S).json() == 5020
    for program in programs:
        done = "No member needs bank_v1" if source is RENAMED else '"has_active_code": true'
        wait_until(lambda: done in program.get("/v1/status")[1], done)  # noqa: B023
    requests.end()
    for account, totals in requests.totals.items():
        assert totals == [*range(1, balance(*programs, account=account) + 1)]
    assert balance(*programs) == 5020


REPORTING_APP = """
import asyncio
from contextlib import asynccontextmanager

import txraft
from bank import Bank
from fastapi import FastAPI, Request
from txraft.errors import UpgradePending


async def send(worker):
    async for job in worker:
        async with job:
            print("sent", job.payload, flush=True)


@asynccontextmanager
async def lifespan(app):
    async with txraft.serve("raft.conf", Bank) as server, asyncio.TaskGroup() as group:
        workers = [server.part(Bank.receipts).work()] if Bank.version > 1 else []
        for worker in workers:
            group.create_task(send(worker))
        yield {"server": server}
        for worker in workers:
            worker.stop()


app = FastAPI(lifespan=lifespan)


@app.post("/accounts/{account}")
async def deposit(account: str, amount: int, request: Request) -> int:
    return await request.state.server.call(Bank.deposit, account, amount)


@app.get("/report")
async def report(request: Request) -> int | str:
    try:
        return await request.state.server.call(Bank.statement if Bank.version > 1 else Bank.report, "ann")
    except UpgradePending:
        return "pending"
"""
REPORT = """
    @query
    def {}(self, account: str) -> int:
        return self.balances[account]
"""
WITH_RECEIPTS = f"""
from txraft.parts import Jobs
{OLD}{REPORT.format("statement")}
    version = 2
    receipts: Jobs[str]
"""


def test_a_renamed_report_and_a_new_queue_with_its_worker_need_only_a_higher_version(tmp_path, stack):
    def report_of(program):
        program.wait_for("Uvicorn running")
        return httpx.get(f"http://127.0.0.1:{program.web_port}/report", trust_env=False, timeout=DEADLINE_S).json()

    *others, last = programs = configure(tmp_path, stack, 3)
    for program in programs:
        (program.directory / "app.py").write_text(REPORTING_APP)
        program.run_uvicorn(OLD + REPORT.format("report"))
    deposit_5020(*programs)
    wait_until(lambda: last.health().startswith("Healthy"), "the cluster is healthy")
    requests = Requests(stack, programs)
    for program in programs:
        (program.directory / "bank.py").write_text(WITH_RECEIPTS)
        options = ["--config", "raft.conf", "--set", "state_machine=bank:Bank", "--check-config"]
        checked = run([TWISTD[0], "-B", *TWISTD[1:], "raftcore", *options], program.directory)
        assert (checked.returncode, report_of(last)) == (0, 5020), checked.stderr
        program.end()
        program.run_uvicorn(WITH_RECEIPTS)
        assert report_of(program) == (5020 if program is last else "pending")
        assert program.raftctl("health", "--wait", f"{DEADLINE_S}s").returncode == 0
        requests.go_on()
    requests.end()

    assert [report_of(program) for program in others] == [5020, 5020]
    # Only the workers that have waited for the switch are left.
    last.end()
    assert others[0].raftctl("call", "receipts.put", "ann").returncode == 0
    wait_until(lambda: any("sent ann" in program.output for program in others), "a worker runs the job")
    assert not any("Traceback" in program.output for program in programs)
    for account, totals in requests.totals.items():
        assert totals == [*range(1, balance(*others, account=account) + 1)]
