"""The check of a class's SQL statements by `--check-config`. `# here` marks the line of the only fault."""

import os
import textwrap

import pytest

from tests.support import sql_scripts
from tests.support.projects import in_asyncio
from tests.support.typed_log import Log
from txraft.config.embedded import as_overrides
from txraft.errors import CannotStart
from txraft.parts.database.typos import check_sql
from txraft.server import tap
from txraft.server.plan import make_plan
from txraft.typed.plugin import TypedPlugin

SCHEMA = """
CREATE TABLE tenants (id INTEGER PRIMARY KEY, name TEXT, unit_price INTEGER, line1 TEXT);
CREATE VIEW cheap AS SELECT name FROM tenants WHERE unit_price < 5;
"""
PROGRAM = """
import contextlib, decimal, enum, sqlite3, textwrap, time
from typing import ClassVar
from txraft import Machine, command, errors, migration, query
from txraft.parts import ConstraintError, Database, DatabaseError
{top}
class Shop({base}):
    version = {version}
    db: {database} = {database}({schema!r})
{members}
    @command
    def step(self, name: str):
{step}
"""
TYPO = '"SELECT unit_prize FROM tenants"'


def shop(step, top="", members="", base="Machine", version=1, database="Database", schema=SCHEMA):
    step, members = textwrap.indent(step, " " * 8), textwrap.indent(members, " " * 4)
    return PROGRAM.format(**locals())


def running(sql, **options):
    return shop(f"self.db.execute({sql!r})", **options)


def verdict(machine, log=None, is_in_snapshot=False):
    """Return the faults and the warnings. `log` is the cluster's data."""
    entries = [*enumerate(log.entries, 1)] if log and not is_in_snapshot else []
    try:
        return [], check_sql(machine, next(iter(log.replica.snapshot())) if is_in_snapshot else None, entries)
    except CannotStart as error:
        return str(error).splitlines()[:-1], []


@pytest.fixture
def load(project):
    return lambda text, **files: project.load("shop:Shop", {"shop.py": text} | {f"{k}.py": v for k, v in files.items()})


ONE = "def _one(self, sql, *values):\n    return self.db.execute(sql, values)[0]"
QUIET = "@contextlib.contextmanager\ndef quiet():\n  try: yield\n  {}: pass"
FOUND = {
    "plain": shop(f"self.db.execute({TYPO})  # here"),
    "keyword": shop(f"self.db.execute(sql={TYPO})  # here"),
    "many": shop('self.db.executemany("INSERT INTO tenants (unit_prize) VALUES (?)", [(1,)])  # here'),
    "named": shop('self.db.execute("UPDATE tenants SET unit_prize = :price", {"price": 1})  # here'),
    "concatenated": shop('self.db.execute(\n"SELECT id "\n"FROM tenants t WHERE t.unit_prize > ?",  # here\n(1,))'),
    "triple quotes": shop('self.db.execute("""\nSELECT id,\nunit_prize -- # here\nFROM tenants""")'),
    "dedented": shop(
        'self.db.execute(textwrap.dedent("""\nSELECT id,\nunit_prize -- # here\nFROM tenants""").strip())'
    ),
    "sum": shop('self.db.execute(\nALL +\n" WHERE unit_prize")  # here', 'ALL = "SELECT id FROM tenants"'),
    "f-string of constants": shop('self.db.execute(f"SELECT {A} FROM tenants")', 'A = "id, unit_prize"  # here'),
    "library's context": shop(f"with decimal.localcontext():\n    self.db.execute({TYPO})  # here"),
    "own context": shop(f"with quiet():\n    self.db.execute({TYPO})  # here", QUIET.format("finally")),
    "flag that is on": shop(f"if ON:\n    self.db.execute({TYPO})  # here", "ON = True"),
    "cte": shop('self.db.execute("WITH a AS (SELECT unit_prize FROM tenants) SELECT * FROM a")  # here'),
    "variables": shop(f"db, sql = self.db, {TYPO}  # here\ndb.execute(sql)"),
    "module constant": shop("self.db.execute(SQL)", f"SQL = {TYPO}  # here"),
    "computed constant": shop("self.db.execute(SQL)  # here", 'A = "unit_prize"\nSQL = f"SELECT {A} FROM tenants"'),
    "class constant": shop("self.db.execute(self.SQL)", members=f"SQL: ClassVar[str] = {TYPO}  # here"),
    "enum": shop("self.db.execute(Sql.ALL)", f"class Sql(enum.StrEnum):\n    ALL = {TYPO}  # here"),
    "table of texts": shop("self.db.execute(SQL[name])", f'SQL = {{"a": "SELECT 1", "b": {TYPO}}}  # here'),
    "branches": shop(f'if name:\n    sql = {TYPO}  # here\nelse:\n    sql = "SELECT 1"\nself.db.execute(sql)'),
    "loop": shop(f'for sql in ("SELECT 1", {TYPO}):  # here\n    self.db.execute(sql)'),
    "busy helper": shop(
        "".join(f'self._one("SELECT {n}")\n' for n in range(30)) + f"self._one({TYPO})  # here", "", ONE
    ),
    "function": shop("total(self.db)", f"def total(db):\n    return db.execute({TYPO})  # here"),
    "repository": shop(
        "Rows(self.db).all()",
        f"class Rows:\n  def __init__(self, db): self._db = db\n  def all(self): self._db.execute({TYPO})  # here",
    ),
    "base class": shop(
        "pass", f"class Base(Machine):\n  @query\n  def all(self): self.db.execute({TYPO})  # here", base="Base"
    ),
    "subclass": shop(
        "self.db.all()", f"class Rows(Database):\n  def all(self): self.execute({TYPO})  # here", database="Rows"
    ),
    "query with a clock": shop(
        "pass", members=f"@query\ndef late(self):\n    return time.time(), self.db.execute({TYPO})  # here"
    ),
    "metrics": shop("pass", members=f"def metrics(self):\n    self.db.execute({TYPO})  # here"),
    "other exception": shop(
        f"try:\n    self.db.execute({TYPO})  # here\nexcept (ConstraintError, errors.LockLost, KeyError):\n    pass"
    ),
    "in a handler": shop(f"try:\n    int(name)\nexcept Exception:\n    self.db.execute({TYPO})  # here"),
    "also unguarded": shop(
        "try:\n    self._all()\nexcept DatabaseError:\n    pass\nself._all()",
        members=f"def _all(self):\n    self.db.execute({TYPO})  # here",
    ),
    "this version": shop(f"if self.version >= 2:\n    self.db.execute({TYPO})  # here", version=2),
}


@pytest.mark.parametrize("case", FOUND)
def test_a_misspelt_column_is_refused_with_its_line(load, case):
    [line] = [number for number, text in enumerate(FOUND[case].splitlines(), 1) if "# here" in text]
    [fault], _ = verdict(load(FOUND[case]))
    assert fault.startswith(f"shop.py:{line}: Shop.")
    assert fault.endswith("unit_prize; did you mean unit_price?")


def test_the_statements_of_a_nested_part_in_another_module_are_checked(load):
    billing = f"""
        from txraft import Machine, query
        from txraft.parts import Database
        import texts
        class Billing(Machine):
            db: Database = Database({SCHEMA!r})
            @query
            def all(self): return self.db.execute(texts.ALL)
    """
    top = "from txraft import Machine\nfrom billing import Billing\nclass Shop(Machine):\n    billing: Billing"
    faults, _ = verdict(load(top, billing=billing, texts='\nALL = "SELECT name FROM tenant"'))
    assert faults == ["texts.py:2: Billing.all: no such table: tenant; did you mean tenants?"]


BUILDER = "class Sql:\n  def __init__(self): self.text = 'SELECT name'\n  def end(self): self.text += ' FROM tenants'"
PASSING = {
    "view and functions": running("SELECT name, random(), date('now'), value FROM cheap, json_each(?) WHERE :a"),
    "f-string": shop('self.db.execute(f"SELECT {name} FROM tenant")'),
    "format": shop('self.db.execute("SELECT {} FROM tenants".format(name))\nself.db.execute("SELECT %s" % name)'),
    "replace": shop(f'self.db.execute({TYPO}.replace("z", "c"))'),
    "extended": shop('sql = "SELECT 1 WHERE"\nfor each in name:\n    sql += " 1"\nself.db.execute(sql)'),
    "maybe extended": shop('sql = "SELECT 1 WHERE"\nif name:\n    sql = f"{sql} 1"\nself.db.execute(sql)'),
    "extended by a closure": shop(
        'sql = "SELECT 1 WHERE"\ndef add():\n    nonlocal sql\n    sql += " 1"\nadd()\nself.db.execute(sql)'
    ),
    "extended item": shop('texts = ["SELECT id"]\ntexts[0] += " FROM tenants"\nfor it in texts: self.db.execute(it)'),
    "joined": shop('words = ["SELECT name"]\nwords.append("FROM tenants")\nself.db.execute(" ".join(words))'),
    "cut": shop('self.db.execute("SELECT 1,"[:-1])\nself.db.execute("SELECT 1,".rstrip(","))'),
    "placeholder": shop('sql = "SELECT 1" if name else ""\nif sql:\n    self.db.execute(sql)'),
    "builder": shop("for sql in [Sql()]: sql.end()\nsql = Sql()\nsql.end()\nself.db.execute(sql.text)", BUILDER),
    "state": shop("self.db.execute(self.sql)", members=f"sql: str = {TYPO}"),
    "other database": shop(f'db = sqlite3.connect(":memory:")\ndb.execute({TYPO})\ndb.cursor().execute({TYPO})'),
    "own execute": shop(f"self.execute({TYPO})", members="def execute(self, text): pass"),
    "rewriting subclass": shop(
        'self.db.execute("SELECT %s")\nself.db.executemany("SELECT %s", [])',
        "class Rows(Database):\n  def execute(self, sql, values=()): super().execute(sql.replace('%s', '?'), values)",
        database="Rows",
    ),
    "expected": shop(f"try:\n    self.db.execute({TYPO})\nexcept (KeyError, errors.InvalidStatement):\n    pass"),
    "expected by the caller": shop(f"try:\n    self._one({TYPO})\nexcept DatabaseError:\n    pass", members=ONE),
    "bare except": shop(f"try:\n    self.db.execute({TYPO})\nexcept:\n    pass"),
    "suppressed": shop(f"with contextlib.suppress(DatabaseError):\n    self.db.execute({TYPO})"),
    "suppressed by a generator": shop(f"with quiet():\n    self.db.execute({TYPO})", QUIET.format("except")),
    "suppressed by a class": shop(
        f"with Quiet():\n    self.db.execute({TYPO})", "class Quiet:\n  def __exit__(self, *_): return True"
    ),
    "flag that is off": shop(f"if ON:\n    self.db.execute({TYPO})", "ON = False"),
    "extended sum": shop('sql = "SELECT 1 " + "WHERE"\nif name:\n    sql += " 1"\nself.db.execute(sql)'),
    "sum with a variable": shop('END = ""\nwhile name:\n    END += "1"\nself.db.execute("SELECT " + END)'),
    "earlier versions": shop(f"if self.version in (1, 2):\n    self.db.execute({TYPO})", version=3),
    "matched version": shop(f"match self.version:\n    case 1: self.db.execute({TYPO})", version=2),
    "earlier version": shop(f"if self.version < 2:\n    self.db.execute({TYPO})", version=2),
    "schema change": running("CREATE TEMP TABLE scratch (a)"),
}


@pytest.mark.parametrize("case", PASSING)
def test_what_is_right_or_cannot_be_decided_passes(load, case):
    machine = load(PASSING[case])
    assert verdict(machine, Log(machine)) == ([], [])


@pytest.mark.parametrize(
    ("sql", "is_certain"),
    [
        ("SELECT nmae FROM cheap", True),
        ("SELECT * FROM tennants", True),
        ("SELECT * FORM tenants", True),
        ("SELEC 1", True),
        ("SELECT cout(*) FROM tenants", True),
        ("INSERT INTO tenants (id, name) VALUES (?)", True),
        ("SELECT '\0\x1b'", True),
        ("SELECT * FROM tenants_old", False),
        ("SELECT line2 FROM tenants", False),
        ("SELECT ip FROM tenants", False),
        ("INSERT INTO tenants VALUES (1, 2, 3, 4, 5)", False),
        ("INSERT INTO tenants (name) VALUES (?) ON CONFLICT (name) DO NOTHING", False),
    ],
)
def test_without_data_what_a_script_may_have_added_is_only_a_warning(load, sql, is_certain):
    machine = load(running(sql))
    faults, warnings = verdict(machine)
    assert (len(faults), len(warnings)) == ((1, 0) if is_certain else (0, 1))
    [fault], _ = verdict(machine, Log(machine))
    assert fault.isprintable()


@pytest.mark.parametrize(
    "step",
    [
        "if self.db.execute('SELECT 1 FROM sqlite_schema WHERE name = ?', ('audit',)):\n",
        "try:\n    self.db.execute('SELECT 1 FROM audit')\nexcept DatabaseError:\n    pass\nelse:\n",
        "if name:\n    self.db.execute('CREATE TABLE audit (at)')\n",
    ],
    ids=["schema", "attempt", "create"],
)
def test_a_class_that_looks_for_a_table_may_use_it(load, step):
    machine = load(shop(step + "    self.db.execute('DELETE FROM audit')"))
    faults, [warning] = verdict(machine, Log(machine))
    assert not faults and "no such table: audit" in warning


@pytest.mark.parametrize("is_in_snapshot", [False, True])
@pytest.mark.parametrize("version", [1, 2])
def test_what_a_script_has_added_counts(load, version, is_in_snapshot):
    log, sql = Log(load(shop("pass"))), "SELECT names, fee FROM tenants, audit"
    added = "CREATE TABLE fees (fee);" * (version == 2)
    machine = load(running(sql + ", fees" * bool(added), version=version, schema=SCHEMA + added))
    assert verdict(machine, log, is_in_snapshot)[0]
    sql_scripts.run(log, f"ALTER TABLE tenants ADD names; CREATE TABLE audit ({'at' if added else 'fee'})")
    assert verdict(machine, log, is_in_snapshot) == ([], [])


def test_a_dropped_column_is_refused_once_the_script_has_certainly_succeeded(load):
    log = Log(machine := load(running("SELECT line1 FROM tenants")))
    sql_scripts.run(log, "ALTER TABLE tenants DROP line1")
    assert verdict(machine, log) == ([], [])
    assert "no such column: line1" in verdict(machine, log, is_in_snapshot=True)[0][0]


def test_after_a_migration_only_the_declared_tables_count(load):
    log = Log(load(old := running("SELECT line1 FROM tenants")))
    sql_scripts.run(log, "CREATE TABLE audit (at)")
    members = "@migration\ndef convert(self, old: shop_v1.Shop):\n    old.db.execute('SELECT line1 FROM tenants')\n"
    members += "    self.db.execute('UPDATE tenants SET line1 = 1')"
    options = {"top": "import shop_v1", "members": members, "version": 2, "schema": SCHEMA.replace("line1", "street")}
    assert verdict(load(running("SELECT street FROM tenants", **options), shop_v1=old), log) == ([], [])
    [fault], _ = verdict(load(running("SELECT * FROM audit", **options)), log, is_in_snapshot=True)
    assert "no such table: audit" in fault


@pytest.mark.full
@in_asyncio
async def test_a_typo_fails_the_check_but_never_a_start(project, load, monkeypatch):
    machine = load(shop(f"if name:\n    self.db.execute({TYPO})"))
    async with project.serving(machine) as server:
        await server.call(machine.step, "")
    settings = {"data_dir": project.data_dir, "servers": project.server_id, "rpc_port": project.server_id.split(":")[1]}
    plan = make_plan(None, as_overrides(settings), TypedPlugin(machine))
    with pytest.raises(SystemExit, match=r"shop\.py:14: Shop\.step: no such column: unit_prize"):
        tap.check(plan)
    monkeypatch.setenv("SYSTEMD_EXEC_PID", str(os.getpid()))
    assert tap.check(plan)[0].startswith("ok: ")
