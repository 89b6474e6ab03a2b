"""Sentry's integration patches `logging` to collect all records. It must get only those that the program enables."""

import http.server
import threading

import pytest

from tests.support.deployed import OLD, client_of, deploy

pytestmark = [pytest.mark.process, pytest.mark.cold]

SENTRY = """
import logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

class ToFile(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        with open("sent", "ab") as file:
            file.write(envelope.serialize())

integration = LoggingIntegration(level=logging.INFO, breadcrumb_level=logging.INFO, event_level=logging.INFO)
sentry_sdk.init(
    "http://key@127.0.0.1/1", transport=ToFile, default_integrations=False, integrations=[integration],
    attach_stacktrace=False,
)
"""
REPORTING = """
import logging, httpx, sentry_sdk, monitor
logging.getLogger("audit").setLevel(logging.INFO)

def report(when):
    httpx.get("http://127.0.0.1:%d/?token=hunter2", trust_env=False)
    logging.getLogger("payments").info("not-enabled-%%s", when)
    logging.getLogger("audit").info("is-enabled-%%s", when)
    sentry_sdk.flush()

report("import")
"""
BANK = "import reporting\n" + OLD.replace("if amount < 0:", "reporting.report(amount)\n        if amount < 0:", 1)


@pytest.fixture
def web_port():
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as web:
        threading.Thread(target=web.serve_forever, args=[0.01]).start()
        yield web.server_port
        web.shutdown()


@pytest.mark.full
@pytest.mark.parametrize(
    "is_installed",
    [False, True],
    ids=["in a directory, Sentry first", "installed, txraft first"],
)
def test_sentry_gets_only_what_the_program_enables_and_no_log_gets_a_librarys_url(
    tmp_path, stack, web_port, is_installed
):
    files = {"shop.py": BANK, "reporting.py": REPORTING % web_port, "monitor.py": SENTRY}
    if is_installed:
        files["shop-1.0.dist-info/RECORD"] = "".join(f"{name},,\n" for name in files)
    else:
        files["sitecustomize.py"] = "import monitor"
    home = tmp_path / ("site-packages" if is_installed else "project")
    for name, text in files.items():
        (home / name).parent.mkdir(exist_ok=True)
        (home / name).write_text(text)

    def prepare(server):
        server.paths = (home,)

    [server] = deploy(tmp_path, stack, 1, None, ["state_machine=shop:Bank"], prepare)
    with client_of(server) as bank:
        bank.deposit("ann", 5)
    output = server.output
    server.kill()
    server.start()
    server.wait_until_ready()

    sent = (server.directory / "sent").read_text()
    assert "[payments#info] not-enabled-import" in output and "[payments#info] not-enabled-5" in output
    assert "is-enabled-import" in sent and "is-enabled-5" in sent
    assert "not-enabled" not in sent
    assert "hunter2" not in sent + output + server.output
