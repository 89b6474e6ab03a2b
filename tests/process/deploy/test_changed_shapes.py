"""Real servers whose tables, fields and enums change."""

import contextlib
import importlib.util
import sys

import pytest

import txraft
from tests.support import renumbered
from tests.support.deployed import deploy, stop
from tests.support.processes import DEADLINE_S, RAFTCTL, TWISTD, run, wait_until
from txraft.client import connect
from txraft.errors import UpgradePending

pytestmark = pytest.mark.full

SETTINGS = "state_machine=bank:Shop", "min_election_timeout=1000", "max_election_timeout=2000"

TABLES = """
from txraft import Machine, command, query
from txraft.parts import Database

class Shop(Machine):
    version = 1
    db: Database = Database("CREATE TABLE orders (item TEXT);")

    @command
    def run(self, sql: str) -> list[tuple[str, ...]]:
        return self.db.execute(sql)
"""
RECORDS = """
from dataclasses import dataclass, field
from uuid import UUID, uuid4
from txraft import Machine, command, migration, query

@dataclass
class Order:
    item: str

class Shop(Machine):
    version = 1
    orders: list[Order]

    @command
    def order(self, item: str) -> int:
        self.orders.append(Order(item))
        return len(self.orders)

    @query
    def active(self) -> int:
        return self.version
"""
WITH_ID = "item: str\n    id: UUID = field(default_factory=uuid4)  # deterministic\n\nclass"


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load(name, source):
        (path := tmp_path / f"{name}.py").write_text(source)
        module = importlib.util.module_from_spec(spec := importlib.util.spec_from_file_location(name, path))
        monkeypatch.setitem(sys.modules, name, module)
        spec.loader.exec_module(module)
        return module

    return load


def client(stack, module, servers):
    addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers)
    return stack.enter_context(connect(module.Shop, addresses, timeout=DEADLINE_S))


def at(version, source):
    return source.replace("version = 1", f"version = {version}")


def check_config(server, source):
    (server.directory / "bank.py").write_text(source)
    done = run([TWISTD[0], "-B", *TWISTD[1:], "raftcore", "--config", "raft.conf", "--check-config"], server.directory)
    return done.returncode, done.stdout + done.stderr


def roll(servers, source):
    for server in servers:
        stop(server)
        server.start(source)
        server.wait_until_ready()


def test_a_column_and_an_index_need_only_a_version(tmp_path, stack, load):
    servers = deploy(tmp_path, stack, source=TABLES, settings=SETTINGS)
    shop, first = client(stack, load("shop_1", TABLES), servers), servers[0]
    shop.run("INSERT INTO orders VALUES ('tea')")
    assert first.raftctl("backup", "old.backup").returncode == 0
    new = at(2, TABLES).replace("TEXT);", "TEXT, state TEXT DEFAULT 'new'); CREATE INDEX by_state ON orders (state)")
    status, said = check_config(first, new.replace("INDEX", "UNIQUE INDEX"))
    assert status and "has UNIQUE" in said and "write a migration" in said
    assert check_config(first, new)[0] == 0
    roll(servers, new)
    for server in servers:
        server.wait_for("version 2 of Shop")
    first.kill()
    shop.run("INSERT INTO orders VALUES ('jam', 'paid')")
    status, said = check_config(first, TABLES)
    assert status and "docs/deploy.md#roll-back" in said
    first.start(new)
    first.wait_until_ready()
    assert shop.run("SELECT * FROM orders INDEXED BY by_state ORDER BY state") == [("tea", "new"), ("jam", "paid")]
    assert first.raftctl("check").returncode == 0
    backup = txraft.load_backup(load("shop_2", new).Shop, first.directory / "old.backup")
    assert backup.run("SELECT * FROM orders") == [("tea", "new")]


def test_a_random_default_is_refused_only_while_its_field_is_new(tmp_path, stack, load):
    servers = deploy(tmp_path, stack, source=RECORDS, settings=SETTINGS)
    shop, first = client(stack, load("shop_1", RECORDS), servers), servers[0]
    shop.order("tea")
    assert first.raftctl("backup", "old.backup").returncode == 0
    random = at(2, RECORDS).replace("item: str\n\nclass", WITH_ID)
    status, said = check_config(first, random)
    assert status and "Order.id is new since version 1" in said
    first.kill()
    first.start(random)
    assert first.process.wait(DEADLINE_S) and "Use a constant default" in first.output
    assert txraft.load_backup(load("shop_2", random).Shop, first.directory / "old.backup").orders[0].id
    constant = random.replace("default_factory=uuid4", "default_factory=lambda: UUID(int=0)")
    first.start(constant)
    first.wait_until_ready()
    roll(servers[1:], constant)
    wait_until(lambda: shop.active() == 2, "version 2 is active")
    # Only the log of a killed server has the field.
    first.wait_for("version 2 of Shop")
    first.kill()
    assert check_config(first, random)[0] == 0


def test_a_migration_that_would_not_run_is_refused(tmp_path, stack, load):
    [server] = deploy(tmp_path, stack, 1, at(2, RECORDS), SETTINGS)
    shop = client(stack, load("shop_2", at(2, RECORDS)), [server])
    shop.order("tea")
    (server.directory / "bank_v1.py").write_text(RECORDS)
    new = f"import bank_v1\n{at(3, RECORDS)}\n    @migration\n    def from_1(self, old: bank_v1.Shop) -> None: ...\n"
    status, said = check_config(server, new)
    assert (status, "Add a migration from version 2" in said) == (1, True)
    (server.directory / "bank_v2.py").write_text(at(2, RECORDS))
    roll([server], f"import bank_v2\n{new}    @migration\n    def from_2(self, old: bank_v2.Shop) -> None: pass\n")
    wait_until(lambda: shop.active() == 3, "version 3 is active")


def test_clients_and_workers_never_mix_up_a_renumbered_enum(tmp_path, stack, load):
    source = renumbered.new_source(renumbered.SWAPPED, "bank_v1")
    old, new = load("bank_v1", renumbered.OLD), load("bank", source)
    servers = deploy(tmp_path, stack, source=renumbered.OLD, settings=SETTINGS)
    before, after = client(stack, old, servers), client(stack, new, servers)
    alone = client(stack, load("alone", renumbered.new_source(renumbered.SWAPPED)), servers)
    for _ in range(3):
        before.mails.put(old.Status.PAID)
    with pytest.raises(UpgradePending):
        after.set(new.Status.PAID)
    worker = before.mails.work()
    for job in worker:
        with job:
            assert job.payload is old.Status.PAID
            for server in servers:
                (server.directory / "bank_v1.py").write_text(renumbered.OLD)
            roll(servers, source)
            servers[0].wait_for("version 2 of Shop")
        worker.stop()
    with pytest.raises(UpgradePending):
        before.set(old.Status.PAID)
    assert (after.set(new.Status.PAID), alone.get().name) == ("PAID", "PAID")
    assert servers[0].raftctl("call", "set", "CANCELLED").stdout.strip() == '"CANCELLED"'
    port = f"127.0.0.1:{servers[0].client_port}"
    assert run([*RAFTCTL, "jobs", "put", "3", "--part", "mails", "--connect", port], tmp_path).returncode == 0
    payloads, worker = [], after.mails.work()
    for job in worker:
        with job:
            payloads.append(job.payload.name)
        if len(payloads) == 3:
            worker.stop()
    assert payloads == ["PAID"] * 3
    assert not any(queue.running or queue.waiting for queue in after.mails.overview()), (
        "the old worker has finished its job"
    )
