"""A faulty `log.info` fails its command only in release 0.6. Each entry keeps the outcome that it had."""

import pytest

from tests.support.deployed import OLD, Deployed, balance, client_of, deploy
from tests.support.processes import started
from tests.support.releases import check_out, server_command

pytestmark = pytest.mark.process

LINES = """logging.getLogger("bank").info("deposit", extra={"name": 1} if amount == 1 else {})
        library.note(amount == 2)"""
SOURCE = OLD.replace("if amount < 0:", f"{LINES}\n        if amount < 0:", 1) + "\nimport logging, library\n"
LIBRARY = """
import logging
def note(is_faulty):
    logging.getLogger(__name__).info("a line of the library", extra={"name": 1} if is_faulty else {})
"""


def deploy_old(release, tmp_path, stack):
    (libraries := tmp_path / "site-packages").mkdir()
    (libraries / "library.py").write_text(LIBRARY)
    command = server_command(check_out(release, tmp_path))
    command = [f"{each}:{libraries}" if each.startswith("PYTHONPATH=") else each for each in command]

    def start(server, source):
        (server.directory / "bank.py").write_text(source)
        server.paths = (libraries,)
        server.process = stack.enter_context(started(command, server.directory))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Deployed, "start", start)
        return deploy(tmp_path, stack, 1, SOURCE)


def deposit(server, amount=1):
    """Return the amount that was acknowledged."""
    with client_of(server) as bank:
        try:
            bank.deposit("ann", amount)
        except KeyError:
            return 0
    return amount


@pytest.mark.full
@pytest.mark.parametrize("edit", ["", "LIMIT = 5\n"], ids=["same code", "replay in a child"])
@pytest.mark.parametrize(("release", "total"), [("0.5", 15), ("0.6", 10)])
def test_entries_keep_their_outcomes_after_a_crash_and_an_upgrade(tmp_path, stack, release, total, edit):
    [server] = deploy_old(release, tmp_path, stack)
    assert sum(deposit(server, amount=each) for each in (1, 2, 1, 10, 1)) == total
    for added in range(2):
        server.kill()
        server.start(SOURCE + edit)
        server.wait_until_ready()
        assert balance(server) == total + added
        assert deposit(server) == 1
        assert "than the first time" not in server.output and "a line of the library" not in server.output
    assert deposit(server, amount=2) == 2
