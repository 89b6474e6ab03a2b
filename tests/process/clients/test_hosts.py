"""Clients and embedded servers under the programs that host Python code. See the table in docs/clients.md."""

import contextlib
import importlib.util
import os
import pathlib
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.support.processes import ROOT, environment, free_ports, run, wait_until
from txraft.admin.cli.certs import write_certificates

pytestmark = [pytest.mark.process, pytest.mark.full]

SERVER = """
import asyncio, txraft
from bank import Bank

async def main():
    async with txraft.serve("raft.conf", Bank):
        await asyncio.Event().wait()

asyncio.run(main())
"""

WSGI = """
import os
from bank import Bank
from txraft.client import connect

bank = connect(Bank, os.environ["SERVERS"], timeout=60, tls_dir=os.environ.get("TLS_DIR"))
bank.deposit("import", 1)

def application(request, start):
    start("200 OK", [("Worker", str(os.getpid()))])
    return [b"%d" % bank.deposit("ann", 1)]
"""

ASGI = """
import asyncio, contextlib, os, pathlib
import txraft
from bank import Bank
from fastapi import FastAPI, Request, Response
from txraft.client import connect

bank = connect(Bank, os.environ["SERVERS"], timeout=60)

@contextlib.asynccontextmanager
async def lifespan(app):
    async with txraft.serve("raft.conf", Bank) as server:
        yield {"server": server}

app = FastAPI(lifespan=lifespan)

@app.middleware("http")
async def name_the_worker(request, answer):
    response = await answer(request)
    response.headers["Worker"] = str(os.getpid())
    return response

@app.get("/")
async def deposit(request: Request) -> int:
    return await request.state.server.call(Bank.deposit, "ann", 1)

@app.get("/blocking")
def blocking(request: Request) -> int:
    return request.state.server.call_blocking(Bank.deposit, "ann", 1)

@app.get("/run")
def run(request: Request) -> int:
    return asyncio.run(request.state.server.call(Bank.deposit, "ann", 1))

@app.get("/client")
def client() -> int:
    return bank.deposit("ann", 1)

@app.get("/slow")
async def slow(request: Request) -> int:
    pathlib.Path("begun").touch()
    while not os.path.exists("finish"):
        await asyncio.sleep(0.02)
    return await deposit(request)
"""


class Site:
    """A directory with a bank and its raft.conf, and the programs that run there."""

    def __init__(self, directory, stack):
        self.directory, self._stack = directory, stack
        rpc_port, client_port, self.port = free_ports(3)
        self._server_id = f"127.0.0.1:{rpc_port}"
        self.environment = environment() | {"SERVERS": f"127.0.0.1:{client_port}"}
        shutil.copy(ROOT / "examples" / "bank" / "bank.py", directory)
        settings = (
            f"servers=127.0.0.1:{rpc_port}\nrpc_port={rpc_port}\nclient_port={client_port}\nhttp_server_port=off\n"
        )
        for name, text in {"raft.conf": settings, "server.py": SERVER, "wsgi.py": WSGI, "asgi.py": ASGI}.items():
            (directory / name).write_text(text)

    def encrypt(self):
        """Let the server and the client of wsgi.py use TLS."""
        write_certificates(str(self.directory / "certs"), [self._server_id], ["alice"])
        with (self.directory / "raft.conf").open("a") as file:
            file.write(f"tls_dir=certs/{self._server_id}\n")
        self.environment["TLS_DIR"] = "certs/alice"

    def start(self, *line):
        """Start a program. Its whole process group ends with the test."""
        program = subprocess.Popen(line, cwd=self.directory, env=self.environment, start_new_session=True)
        self._stack.callback(end_group, program)
        return program

    def get(self, path=""):
        """Return the balance and the process id of the worker, or None if nothing listens yet."""
        try:
            response = httpx.get(f"http://127.0.0.1:{self.port}/{path}", timeout=90, trust_env=False)
        except httpx.ConnectError:
            return None
        return int(response.raise_for_status().text), int(response.headers["Worker"])

    def deposit_everywhere(self, workers, paths=("",)):
        """Deposit until so many workers have answered. Check that no deposit is lost. Return the balance."""
        answers = []
        wait_until(lambda: answers.extend(filter(None, [self.get()])) or answers, "the first deposit", 120)

        def deposit():
            with ThreadPoolExecutor(8) as pool:
                answers.extend(pool.map(self.get, paths * (16 // len(paths))))
            return len({worker for _, worker in answers}) >= workers

        wait_until(deposit, "an answer of each worker", 120)
        assert sorted(balance for balance, _ in answers) == [*range(1, len(answers) + 1)]
        return len(answers)

    def owner(self):
        return int((self.directory / "raft-data" / "lock").read_text() or 0)


def end_group(program):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(program.pid, signal.SIGKILL)
    program.wait()


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack)


def module(name):
    if importlib.util.find_spec(name) is None:
        pytest.skip(f"{name} isn't installed: pip install -e '.[hosts]'")
    return sys.executable, "-m", name


@pytest.mark.parametrize("options", ["", "--threads 2", "--lazy-apps"])
def test_the_workers_of_uwsgi_lose_no_deposit(site, options):
    uwsgi = pathlib.Path(sys.executable).with_name("uwsgi")
    if not uwsgi.exists():
        pytest.skip("uWSGI isn't installed: pip install -e '.[hosts]'")
    site.start(sys.executable, "server.py")
    line = f"--master --processes 4 --http-socket 127.0.0.1:{site.port} --module wsgi --disable-logging {options}"
    site.start(uwsgi, "--home", sys.prefix, *line.split())
    site.deposit_everywhere(workers=3)


@pytest.mark.parametrize("preload", [(), ("--preload",)])
@pytest.mark.parametrize("worker", ["sync", "gthread --threads 4", "gevent"])
def test_the_workers_of_gunicorn_lose_no_deposit(site, worker, preload):
    gunicorn = module("gunicorn")
    if worker == "gevent":
        module("gevent")
        # With --preload, gevent patches `ssl` after the client has read its certificate.
        site.encrypt()
    site.start(sys.executable, "server.py")
    site.start(*gunicorn, *f"-w 2 -t 120 -b 127.0.0.1:{site.port} -k {worker} wsgi".split(), *preload)
    site.deposit_everywhere(workers=2)


def gunicorn_with_uvicorn(site, *options):
    line = f"-b 127.0.0.1:{site.port} -t 120 --graceful-timeout 120 -k uvicorn.workers.UvicornWorker asgi:app"
    return site.start(*module("gunicorn"), *line.split(), *options)


@pytest.mark.parametrize("host", ["uvicorn", "gunicorn", "gunicorn --preload"])
def test_workers_share_one_server_and_one_takes_over(site, host):
    if host == "uvicorn":
        site.start(
            *module("uvicorn"), *f"asgi:app --workers 2 --port {site.port} --timeout-worker-healthcheck 60".split()
        )
    else:
        gunicorn_with_uvicorn(site, "-w", "2", *host.split()[1:])
    balance = site.deposit_everywhere(workers=2, paths=("", "blocking", "run", "client"))
    first = site.owner()
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: site.owner() not in (0, first), "another worker to take over", 120)
    assert site.get()[0] == balance + 1


def test_the_new_worker_serves_while_the_old_one_finishes_a_request(site):
    master = gunicorn_with_uvicorn(site)
    balance, old = site.deposit_everywhere(workers=1), site.owner()
    answers = []

    def new_worker_answers():
        # A stopping uvicorn closes the connections that it has accepted but not yet read. Such a request never
        # reaches the application, so the balances below must not include it.
        with contextlib.suppress(httpx.RemoteProtocolError, httpx.ReadError):
            answers.append(site.get())
        return answers and answers[-1][1] != old

    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(site.get, "slow")
        try:
            wait_until((site.directory / "begun").exists, "the slow request")
            master.send_signal(signal.SIGHUP)
            wait_until(new_worker_answers, "the new worker", 120)
        finally:
            (site.directory / "finish").touch()
    balance += len(answers)
    assert slow.result() == (balance + 1, old)
    wait_until(lambda: site.owner() == answers[-1][1], "the new worker to take over", 120)
    assert site.get()[0] == balance + 2


KILLED = """
import asyncio, multiprocessing, os, pathlib, signal, txraft
from concurrent.futures import ProcessPoolExecutor
from bank import Bank

def call_in_child():
    try:
        asyncio.run(server.call(Bank.deposit, "ann", 1000))
    except RuntimeError as error:
        return str(error)

async def main():
    global server
    async with txraft.serve("raft.conf", Bank) as server:
        balance = await server.call(Bank.deposit, "ann", 1)
        pool = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
        refusal = await asyncio.get_running_loop().run_in_executor(pool, call_in_child)
        pathlib.Path("said").write_text(f"{balance} {await server.call(Bank.deposit, 'ann', 1)} {refusal}")
        os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(main())
"""


def test_a_killed_program_starts_again_although_its_pool_lives_on(site):
    for balances in ("1 2", "3 4"):
        program = site.start(sys.executable, "-c", KILLED)
        assert program.wait(120) == -signal.SIGKILL
        assert (site.directory / "said").read_text().startswith(f"{balances} this client or server belongs to the")
        os.killpg(program.pid, 0)  # The process of the pool is still there.


POOL = """
import multiprocessing, sys
from bank import Bank
from txraft.client import connect
from txraft.errors import CommandTooLarge

if __name__ == "__main__":
    with connect(Bank, sys.argv[1], timeout=60) as bank, multiprocessing.get_context(sys.argv[2]).Pool(2) as pool:
        print(sorted(pool.starmap(bank.deposit, [("ann", 1)] * 4, 1)))
        try:
            pool.apply(bank.deposit, ("x" * 2**24, 1))
        except CommandTooLarge as error:
            print(error.bound)
"""


@pytest.mark.parametrize("way", ["fork", "spawn", "forkserver"])
def test_a_pool_uses_a_client_and_passes_on_its_errors(site, way):
    site.start(sys.executable, "server.py")
    (site.directory / "pool.py").write_text(POOL)
    ended = run([sys.executable, "pool.py", site.environment["SERVERS"], way], site.directory)
    assert ended.stdout == "[1, 2, 3, 4]\nmax_command_bytes\n", ended.stderr
