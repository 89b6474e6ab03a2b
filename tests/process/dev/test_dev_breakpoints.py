"""A breakpoint gives a prompt under `raftctl dev --nodes 1`, and is skipped elsewhere."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from tests.support.deployed import OLD, deploy, deposit_5020, stop
from tests.support.developer import Developer
from tests.support.processes import DEADLINE_S, ROOT, connected, environment, free_ports
from txraft.server.process.hangs import WARN_S

pytestmark = [pytest.mark.process, pytest.mark.full]

TALLY = """\
from txraft import Machine, command, query

class Tally(Machine):
    begun: int = 0
    ended: int = 0

    @command
    def add(self, stops: int = 1) -> list[int]:
        self.begun += 1
        for _ in range(stops):
            breakpoint()
        self.ended += 1
        return [self.begun, self.ended]

    @query
    def look(self) -> int:
        import pdb; pdb.set_trace()
        return self.ended
"""
TIMED = """\
from datetime import timedelta
from txraft import Machine, command
from txraft.parts import Database

COUNT = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000) SELECT count(*) FROM n"

class Tally(Machine):
    db: Database = Database("CREATE TABLE t (a)")
    due: timedelta | None = None

    @command
    def arm(self) -> None:
        self.due = self.elapsed + timedelta(seconds=0.1)

    def wake_at(self) -> timedelta | None:
        return self.due

    def wake(self) -> None:
        self.db.execute(COUNT)
        breakpoint()
        self.db.execute(COUNT)
        self.due = None
        print("has rung")
"""
ADVICE = "raftctl dev --nodes 1"


def running(tmp_path, stack, *more, source=TALLY, nodes=1, stdin="pty"):
    dev = Developer(tmp_path, stack, nodes=nodes)
    dev.save("tally.py", source)
    dev.start(*more, stdin=stdin)
    return dev


def test_no_way_out_of_the_prompt_leaves_half_a_command(tmp_path, stack):
    dev = running(tmp_path, stack)
    call = dev.pauses_in("add")
    assert "(1, 0)" in dev.asks("p self.begun, self.look()")
    assert "twisted" not in dev.asks("where")
    for line in ("restart", "!exit()", "1 / 0", "interact\nexit()"):
        dev.asks(line)
    assert "--Return--" in dev.asks("r")
    dev.types("s\n")
    assert call.result(DEADLINE_S) == [1, 1]
    for count, keys in enumerate(("q\n", "\x04"), 2):
        call = dev.pauses_in("add", stops=3)
        dev.types(keys)
        assert call.result(DEADLINE_S) == [count, count]
    call = dev.pauses_in("look")
    dev.types("c\n")
    assert call.result(DEADLINE_S) == 3
    dev.pauses_in("add", stops=3)
    dev.types("\x03")
    assert dev.process.wait(DEADLINE_S) == 0 and "shutdown is waiting" not in dev.output and ADVICE not in dev.output

    dev.start(stdin="pipe")
    dev.pauses_in("add")
    assert "(5, 4)" in dev.asks("p self.begun, self.ended")
    os.kill(dev.pid, signal.SIGKILL)
    dev.process.wait(DEADLINE_S)

    dev.start(stdin="pipe")
    dev.keyboard.close()
    assert dev.call("add", stops=0) == [6, 6] and ADVICE not in dev.output
    assert dev.call("add", stops=3) == [7, 7]
    assert dev.stop() == 0 and dev.output.count(ADVICE) == 1 and "(Pdb)" not in dev.output


@pytest.mark.parametrize("file", ["tickets_plugin.py", "my-tickets.py"])
def test_the_prompt_opens_in_the_apply_of_a_file_in_twisted_plugins(tmp_path, stack, file):
    source = (ROOT / "examples/tickets/twisted/plugins/tickets_plugin.py").read_text()
    dev = Developer(tmp_path, stack, machine="tickets")
    dev.save(f"twisted/plugins/{file}", source.replace("results = []", "breakpoint()\n        results = []"))
    dev.start(stdin="pty")
    with connected(dev.port, timeout=DEADLINE_S) as client:
        assert "apply()\n-> results = []" in dev.sees("(Pdb) ")
        assert dev.asks("where").count("->") == 1
        dev.types("c\n")
        assert client.recv(100) == b"1\r\n"


def test_a_reload_waits_for_the_prompt_and_the_old_code_replays_without_one(tmp_path, stack):
    source = TALLY.replace("breakpoint()", "import pdb; pdb.set_trace()")
    dev = running(tmp_path, stack, "--reload", source=source)
    call = dev.pauses_in("add", stops=3)
    dev.save("tally.py", source.replace("ended += 1", "ended += 10") + "breakpoint()")
    dev.sees("waits for the debugger")
    dev.types("c\n")
    assert call.result(DEADLINE_S) == [1, 1]
    dev.sees("reloaded in")
    call = dev.pauses_in("add")
    dev.types("c\n")
    assert call.result(DEADLINE_S) == [2, 11]
    dev.pauses_in("look")
    os.kill(dev.pid, signal.SIGKILL)
    dev.save("tally.py", TALLY)
    dev.sees("reloaded in")
    dev.pauses_in("add")
    assert "(3, 11)" in dev.asks("p self.begun, self.ended")
    os.kill(dev.pid, signal.SIGTERM)
    dev.sees("the servers have exited")
    assert "warning" not in dev.output


def test_a_long_pause_in_a_timer_with_sql_sets_off_no_alarm(tmp_path, stack):
    dev = running(tmp_path, stack, source=TIMED)
    dev.pauses_in("arm")
    dev.asks(f"import time; time.sleep({2 * WARN_S})")
    dev.types("c\n")
    dev.sees("has rung")
    assert dev.stop() == 0 and "warning" not in dev.output and "error" not in dev.output


@pytest.mark.parametrize(("nodes", "stdin"), [(3, "pty"), (1, None)])
def test_without_a_prompt_the_advice_comes_once(tmp_path, stack, nodes, stdin):
    dev = running(tmp_path, stack, nodes=nodes, stdin=stdin)
    assert [dev.call("add", stops=2), dev.call("add"), dev.call("look")] == [[1, 1], [2, 2], 2]
    assert dev.stop() == 0 and dev.output.count(ADVICE) == 1 and "(Pdb)" not in dev.output


def test_twistd_skips_a_breakpoint(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, OLD.replace("if amount < 0:", "if breakpoint():"))
    deposit_5020(server)
    stop(server)
    assert server.output.count(ADVICE) == 1


def test_a_program_that_embeds_a_server_keeps_its_pdb(tmp_path):
    (tmp_path / "tally.py").write_text(TALLY)
    rpc, http, client = free_ports(3)
    keys = f"servers='127.0.0.1:{rpc}', rpc_port={rpc}, http_server_port={http}, client_port={client}, data_dir='data'"
    program = (
        f"import asyncio, tally, txraft\nasync def main():\n async with txraft.serve(tally.Tally, {keys}):\n"
        "  breakpoint()\nasyncio.run(main())"
    )
    options = {"cwd": tmp_path, "env": environment(), "text": True, "timeout": DEADLINE_S}
    assert "(Pdb) 42" in subprocess.check_output([sys.executable, "-c", program], input="p 6 * 7\nc\n", **options)
