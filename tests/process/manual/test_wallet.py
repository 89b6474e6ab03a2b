"""examples/wallet uses one set of models for its routes and its state, also through a deployment and a migration."""

import contextlib
import importlib
import itertools
import json
import random
import shutil
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import httpx
import pytest

import txraft
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, free_ports, run, started, wait_until
from tests.support.real_servers import three_servers
from txraft.testing import InMemory

pytestmark = pytest.mark.filterwarnings("ignore:Using `httpx` with")

EXAMPLE = ROOT / "examples" / "wallet"
NAMES = "ann", "bob", "cat"
SECRET = "hunter2hunter2"
PROFILE = {"displayName": "Ann", "email": "ann@example.org", "homepage": "https://a.org/", "payoutToken": SECRET}
SHOWN = PROFILE | {"payoutToken": "**********"}


@pytest.fixture
def web(monkeypatch):
    from fastapi.testclient import TestClient

    monkeypatch.syspath_prepend(EXAMPLE)
    for name in ("app", "wallet"):
        # Other tests have modules of these names. Both steps are undone at the end.
        monkeypatch.setitem(sys.modules, name, None)
        monkeypatch.delitem(sys.modules, name)
    app = importlib.import_module("app")
    monkeypatch.setattr(txraft, "serve", InMemory(app.Wallet).serve)
    with TestClient(app.app) as web:
        assert [web.put(f"/accounts/{name}", json=PROFILE).json()["profile"] for name in NAMES] == [SHOWN] * 3
        yield web


@pytest.mark.gate
def test_a_patch_changes_only_the_fields_that_it_has(web):
    assert web.patch("/accounts/ann/profile", json={"displayName": "A"}).json() == SHOWN | {"displayName": "A"}
    assert web.patch("/accounts/bob/profile", json={"homepage": None}).json() == SHOWN | {"homepage": None}
    assert web.patch("/accounts/bob/profile", json={"email": "bob"}).status_code == 422
    other = PROFILE | {"payoutToken": "something else"}
    assert [web.put("/accounts/cat", json=each).status_code for each in (PROFILE, other)] == [200, 409]


@pytest.mark.gate
def test_each_event_counts_once_and_a_refused_one_not_at_all(web):
    def record(reference, kind, amount, **more):
        answer = web.put(f"/accounts/ann/events/{reference}", json={"kind": kind, "amount": amount, **more})
        return answer.json() if answer.is_success else answer.status_code

    assert [record("a", "deposit", "20.50"), record("a", "deposit", "20.50")] == ["20.50", "20.50"]
    refused = [("5", "nobody"), ("21", "bob"), ("-5", "bob"), ("0.001", "bob")]
    assert [record("b", "transfer", amount, to=to) for amount, to in refused] == [404, 409, 422, 422]
    assert [record(f"b{number}", "transfer", 1, to="bob") for number in range(12)][-1] == "8.50"
    bob = web.get("/accounts/bob").json()
    assert bob["balance"] == "12.00"
    assert [each["event"] for each in bob["recent"]] == [{"kind": "transfer", "amount": "1", "to": "bob"}] * 10


def edited(text, *changes):
    for old, new in changes:
        assert old in text
        text = text.replace(old, new)
    return text


VERSION_1 = (EXAMPLE / "wallet.py").read_text()
VERSION_2 = edited(
    VERSION_1,
    ("class Wallet(Machine):\n", "class Wallet(Machine):\n    version = 2\n"),
    ("    profile: Profile\n", '    profile: Profile\n    currency: str = "EUR"\n'),
)
MIGRATION = """
    @migration
    def from_version_2(self, old: wallet_v2.Wallet) -> None:
        for name, account in old.accounts.items():
            profile = account.profile.model_dump(by_alias=True, mode="json")
            self.accounts[name] = new = Account(
                profile=Profile(**profile | {"payoutToken": account.profile.payout_token}),
                balance=account.balance,
                unit=account.currency.lower(),
            )
            new.recent.extend(Entry(**each.model_dump()) for each in account.recent)

    @command
    def open("""
VERSION_3 = edited(
    VERSION_2,
    ("version = 2", "version = 3"),
    ('currency: str = "EUR"', 'unit: str = "new"'),
    ("from txraft import Machine, command,", "import wallet_v2\nfrom txraft import Machine, command, migration,"),
    ("\n    @command\n    def open(", MIGRATION),
)


class Wallets:
    """Three copies of the example."""

    def __init__(self, directory, stack):
        self.copies = three_servers(directory, "state_machine=wallet:Wallet", port_key="client_port")
        self._ports, self._stack = free_ports(3), stack
        self._http = stack.enter_context(httpx.Client(trust_env=False, timeout=DEADLINE_S))
        for copy in self.copies:
            config = copy.directory / "raft.conf"
            config.write_text(config.read_text().replace("port=off", f"port={free_ports(1)[0]}"))
            shutil.copy(EXAMPLE / "app.py", copy.directory)
            self.start(copy, wallet=VERSION_1)

    def start(self, copy, **modules):
        for name, text in modules.items():
            (copy.directory / f"{name}.py").write_text(text)
        port = self._ports[self.copies.index(copy)]
        line = [sys.executable, "-B", "-m", "uvicorn", "app:app", "--port", str(port), "--no-access-log"]
        copy.process = self._stack.enter_context(started(line, copy.directory))

    def restart(self, copy, is_killed=False, **modules):
        copy.process.kill() if is_killed else copy.process.terminate()
        copy.process.wait(DEADLINE_S)
        self.start(copy, **modules)
        self.insist("GET", "/docs", ports=[self._ports[self.copies.index(copy)]])
        self.raftctl("health", "--wait", "50s")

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

    def raftctl(self, *words):
        done = run([*RAFTCTL, *words], self.copies[0].directory)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def leader(self):
        leader_id = json.loads(self.raftctl("status", "--json"))["leader_id"]
        return next(copy for copy in self.copies if leader_id.endswith(f":{copy.rpc_port}"))


@pytest.mark.full
@pytest.mark.process
def test_no_money_is_lost_in_a_deployment_a_migration_and_kills_of_the_leader(tmp_path, stack):
    wallets, changes, is_over = Wallets(tmp_path, stack), [], []
    for name in NAMES:
        assert wallets.insist("PUT", f"/accounts/{name}", PROFILE).status_code == 200

    def customer(name):
        rng = random.Random(name)
        for number in itertools.takewhile(lambda _: not is_over, itertools.count()):
            amount, to = Decimal(rng.randint(1, 999)) / 100, rng.choice([None, *NAMES])
            event = {"kind": "transfer", "to": to} if to else {"kind": "deposit"}
            answer = wallets.insist("PUT", f"/accounts/{name}/events/{number}", event | {"amount": str(amount)})
            assert answer.status_code in (200, 409), answer.text
            if answer.is_success:
                changes.append([(name, -amount), (to, amount)] if to else [(name, amount)])

    def continues():
        goal = len(changes) + 15
        wait_until(lambda: len(changes) >= goal or any(each.done() for each in customers), "more events")

    with ThreadPoolExecutor() as pool:
        customers = [pool.submit(customer, name) for name in NAMES]
        try:
            for release in ({"wallet": VERSION_2}, {"wallet": VERSION_3, "wallet_v2": VERSION_2}):
                for copy in wallets.copies:
                    continues()
                    wallets.restart(copy, **release)
                continues()
                wallets.raftctl("snapshot")
                wallets.restart(wallets.leader(), is_killed=True)
            continues()
        finally:
            is_over.append(True)
        for each in customers:
            each.result()

    balances = Counter()
    for name, amount in itertools.chain.from_iterable(changes):
        balances[name] += amount
    for name in NAMES:
        account = wallets.insist("GET", f"/accounts/{name}").json()
        assert (Decimal(account["balance"]), len(account["recent"])) == (balances[name], 10)
        assert (account["unit"], account["profile"]) == ("eur", SHOWN)
    assert wallets.insist("PUT", "/accounts/ann", PROFILE).status_code == 200, "the secret has survived"
    wallets.raftctl("check")
    printed = [wallets.raftctl("show"), wallets.raftctl("log", "--since", "1")]
    printed += [(copy.directory / "output").read_text() for copy in wallets.copies]
    assert not [each for each in printed if SECRET in each or "Traceback" in each]
