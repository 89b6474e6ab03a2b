"""txraft on macOS. On Linux, its processes run under the imitation in macos/sitecustomize.py."""

import contextlib
import pathlib
import sys

import psutil
import pytest

from tests.support.developer import Developer
from tests.support.processes import RAFTCTL, is_gone, run, started, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full, pytest.mark.cold]

TALLY = """\
import os, pathlib, sys, tempfile
from txraft import Machine, command
from txraft.parts import Database, Locks

assert sys.platform == "darwin" and not os.path.exists("/proc/self")
with tempfile.TemporaryDirectory() as directory:
    pathlib.Path(directory, "unpacked").touch()

class Tally(Machine):
    db: Database = Database("CREATE TABLE marks (a)")
    locks: Locks = Locks()

    @command
    def add(self) -> int:
        self.db.execute("INSERT INTO marks VALUES (1)")
        return len([*self.db.execute("SELECT * FROM marks")])

    @command
    def pause(self) -> None:
        breakpoint()
"""

HANGING = """\
import os, sys
if "txraft.dev.server" in sys.modules:
    os.mkdir("hangs")
    sum(range(1 << 60))
"""

CONNECTION = """
import select, socket, struct
from twisted.internet import protocol, reactor, tcp
from txraft.net.tcp import tune

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
handle = listener.accept()[0]
transport = tcp.Connection(handle, protocol.Protocol(), reactor)
"""


@pytest.fixture(autouse=True)
def macos(monkeypatch, tmp_path_factory):
    """`environment` passes the imitation on. On macOS, the path of the temporary directory has a symbolic link."""
    monkeypatch.setenv("TXRAFT_TEST_MACOS", str(pathlib.Path(__file__).with_name("macos")))
    (link := tmp_path_factory.mktemp("root") / "var").symlink_to(tmp_path_factory.mktemp("private"))
    monkeypatch.setenv("TMPDIR", str(link))


def output_of(directory, *command):
    done = run(command, directory)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def python(directory, program):
    return output_of(directory, sys.executable, "-c", program).splitlines()


def kill_and_see_all_end(process):
    descendants = psutil.Process(process.pid).children(recursive=True)
    assert descendants
    process.kill()
    try:
        wait_until(lambda: all(is_gone(each.pid) for each in descendants), "the servers have ended")
    finally:
        for each in descendants:
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()


def test_dev_serves_a_call_a_snapshot_and_a_lock_and_its_server_ends_with_it(tmp_path, stack):
    dev = Developer(tmp_path, stack)
    dev.save("tally.py", TALLY)
    dev.start(stdin="pty")
    assert [dev.call("add"), dev.call("add")] == [1, 2]
    output_of(tmp_path, *RAFTCTL, "snapshot")
    assert [*tmp_path.rglob("*.snapshot")]
    assert output_of(tmp_path, *RAFTCTL, "lock", "report", "--", "sh", "-c", "echo $TXRAFT_TOKEN") == "1\n"
    assert "while it was imported" not in next(tmp_path.rglob("server.log")).read_text(), "the import trace works"
    dev.pauses_in("pause")
    kill_and_see_all_end(dev.process)


@pytest.mark.parametrize("options", [[], ["--reload"]])
def test_a_server_ends_with_dev_while_its_import_hangs(tmp_path, stack, options):
    dev = Developer(tmp_path, stack)
    dev.save("tally.py", HANGING + TALLY)
    words = ["dev", "--machine", "tally:Tally", "--nodes", "1", "--base-port", str(dev.port), *options]
    with started([*RAFTCTL, *words], tmp_path) as process:
        wait_until((tmp_path / "hangs").exists, "the import hangs")
        kill_and_see_all_end(process)


def test_an_interface_has_its_address(tmp_path):
    program = "from txraft.net.addresses import interface_address; print(interface_address('lo0'))"
    assert python(tmp_path, program) == ["127.0.0.1"]


def test_a_connection_gets_the_timeouts_of_linux_unless_it_is_reset(tmp_path):
    program = f"""{CONNECTION}
PERSIST_TIMEOUT, TCP_RXT_CONNDROPTIME = 0x40, 0x80
options = socket.TCP_KEEPALIVE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, TCP_RXT_CONNDROPTIME, PERSIST_TIMEOUT
for may_pause in (False, True):
    tune(transport, 60, may_pause)
    print(*(handle.getsockopt(socket.IPPROTO_TCP, each) for each in options))
client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
client.close()
select.select([handle], [], [])
tune(transport)
"""
    assert python(tmp_path, program) == ["30 12 3 60 60", "30 12 3 60 0"]


def test_ports_refuse_connections_before_the_reactor_cannot_watch_them(tmp_path):
    program = """
import os, resource, select
from twisted.internet import reactor
from txraft.net.open_files import Peers, limit_advice, raise_open_files_limit, would_accept

resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
raise_open_files_limit()
while would_accept(Peers.SERVERS):
    select.select([last := os.dup(1)], [], [], 0)
print(last, limit_advice(), sep="\\n")
"""
    last, advice = python(tmp_path, program)
    assert int(last) > 900 and "--reactor" in advice


def test_a_child_that_hangs_at_a_lock_is_replaced_and_an_error_there_is_reported(tmp_path):
    program = """
import os, signal
from twisted.internet.task import react
from txraft.node.forking import Forker

def hang_once():
    if not os.path.exists("hung"):
        os.mkdir("hung")
        signal.pause()

async def main(reactor):
    for take_locks in (hang_once, lambda: {}["lock"]):
        print(await Forker(reactor, 60).run(lambda alive: b"done", take_locks).addErrback(lambda each: each.value))

react(main)
"""
    replaced, failed = python(tmp_path, program)
    assert replaced == "b'done'" and "KeyError: 'lock'" in failed
