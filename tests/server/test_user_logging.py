"""Python's `logging` beside the log of `twistd`. Each case needs a process, since the setup is global."""

import sys

import pytest

from tests.support.processes import run

pytestmark = pytest.mark.gate

PROGRAM = """
import logging, logging.config, sys
from twisted.logger import globalLogBeginner, textFileLogObserver
from txraft.server.process.user_logging import adopt_logging
adopt_logging()
log = logging.getLogger("bank")
log.info("{early}")
logging.warning("root")
%s
globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stdout, None)], redirectStandardIO=False)
log.debug("d"), log.info("i"), log.warning("w")
"""
HANDLER = {"version": 1, "disable_existing_loggers": False, "handlers": {"h": {"class": "logging.StreamHandler"}}}


@pytest.mark.parametrize(
    ("setup", "ours", "own"),
    [
        ("", "[bank#info] i [bank#warn] w", ""),
        ("log.setLevel('DEBUG')", "[bank#debug] d [bank#info] i [bank#warn] w", ""),
        ("logging.root.setLevel('WARNING')", "[bank#warn] w", ""),
        ("logging.basicConfig()", "", "WARNING:bank:w"),
        ("log.addHandler(logging.StreamHandler())", "", "w"),
        (f"logging.config.dictConfig({HANDLER | {'root': {'handlers': ['h'], 'level': 'INFO'}}})", "", "i w"),
    ],
    ids=["none", "debug", "warning", "basicConfig", "handler", "dictConfig"],
)
def test_the_servers_log_gets_what_no_handler_of_the_program_gets(tmp_path, setup, ours, own):
    done = run([sys.executable, "-c", PROGRAM % setup], tmp_path)
    assert done.stderr.split() == own.split()
    assert done.stdout.replace("- ", "").split() == f"[bank#info] {{early}} [root#warn] root {ours}".split()


def test_a_warning_is_printed_if_the_log_is_never_opened(tmp_path):
    assert run([sys.executable, "-c", PROGRAM % "sys.exit(1)"], tmp_path).stderr == "root\n"


def test_a_handler_on_the_stderr_of_twistd_keeps_its_format_the_level_and_the_logger(tmp_path):
    program = (PROGRAM % "").replace("IO=False)", "IO=True); logging.basicConfig(level='INFO')")
    lines = run([sys.executable, "-c", program], tmp_path).stdout.splitlines()
    assert lines[2:] == ["- [bank#info] INFO:bank:i", "- [bank#warn] WARNING:bank:w"]


def test_only_an_observer_of_the_global_log_counts_as_a_copy_of_it(tmp_path):
    setup = """
from twisted.logger import Logger, STDLibLogObserver, globalLogPublisher
globalLogPublisher.addObserver(STDLibLogObserver())
Logger("twice").warn("global"), Logger(observer=STDLibLogObserver("own")).warn("private")
"""
    lines = run([sys.executable, "-c", PROGRAM % "" + setup], tmp_path).stdout.splitlines()
    assert lines[4:] == ["- [twice#warn] global", "- [own#warn] private"]


LIBRARY = """
import logging
def work(given):
    logging.getLogger("any.name").info("library"), logging.info("library"), logging.getLogger(__name__).info("library")
    given.info("given")
"""
CALLERS = """
import asyncio.log, library
class Own(logging.Logger):
    def info(self, message):
        super().info(message)
logging.getLogger("any.name").__class__ = Own
logging.getLogger("any.name").info("subclass")
logging.getLogger("library").info("named-like-a-library")
library.work(logging.getLogger(__name__))
asyncio.Runner().run(asyncio.to_thread(asyncio.log.logger.info, "python"))
"""


@pytest.mark.parametrize(("directory", "record"), [("site-packages", ""), ("target", "library.py,,")])
def test_only_the_users_calls_and_loggers_get_info(tmp_path, directory, record):
    (home := tmp_path / directory).mkdir()
    (home / "library.py").write_text(LIBRARY)
    if record:
        (home / "library-1.0.dist-info").mkdir()
        (home / "library-1.0.dist-info" / "RECORD").write_text(record)
    lines = run([sys.executable, "-c", PROGRAM % CALLERS], tmp_path, str(home)).stdout.splitlines()
    assert [each.split()[-1] for each in lines[2:-2]] == ["subclass", "named-like-a-library", "given"]


CALLBACKS = """
import atexit, concurrent.futures
from twisted.internet import defer
defer.succeed("deferred").addCallback(log.info)
concurrent.futures.ThreadPoolExecutor().submit(log.info, "thread").result()
atexit.register(log.info, "exit")
"""


def test_a_logger_that_is_passed_as_a_callback_gets_info(tmp_path):
    done = run([sys.executable, "-c", PROGRAM % CALLBACKS], tmp_path)
    texts = [each.split()[-1] for each in done.stdout.splitlines()[2:]]
    assert (texts, done.stderr) == (["deferred", "thread", "i", "w", "exit"], "")
