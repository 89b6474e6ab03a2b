"""A worker whose class differs from the servers' class gets only the jobs that it can read without loss."""

import gc
import itertools
import sys
import tracemalloc
import types
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal

import msgspec
import pytest

from tests.support.edits import EDITS, Side
from tests.support.typed_log import Log
from txraft import Machine, command
from txraft.client.blocking import proxy_for
from txraft.core.levels import Level
from txraft.errors import WrongVersion
from txraft.parts import Claimed, Database, Jobs, Locks
from txraft.parts.jobs import state
from txraft.testing import InMemory
from txraft.testing.memory.clients import Client
from txraft.typed import bugs
from txraft.typed.calls.narrowing import MAX_EXAMINED_VALUES, MAX_EXTRA_BYTES, described, readability_test
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.schemas import schema_of

pytestmark = pytest.mark.gate

LEASE = timedelta(seconds=30)

SKIPPED_BY_BOTH = {
    "record: a required field is added",
    "record: a field with a default is renamed",
    "record: a required field is renamed",
    "named tuple: the fields are reordered",
    "named tuple: the first field is removed",
    "enum: a member is inserted",
    "enum: the first member is removed",
    "enum: the members are sorted",
    "enum: a member of a StrEnum with auto() is renamed",
    "flag: a flag is inserted",
}
"""The edits after which neither release can read even the other's `shared()` value."""
SKIPPED_BY_OLD = {"named tuple: a field with a default is appended"}
"""A tuple with too many items can't be decoded."""

PRELUDE = """
import attrs, msgspec
from collections.abc import Mapping, Sequence
from dataclasses import field
from datetime import date
from decimal import Decimal
from typing import Annotated, Generic, TypeVar
T = TypeVar("T")
"""


def record(fields, name="Edited", head="@dataclass"):
    return f"{head}\nclass {name}:\n    {fields}\n"


def tagged(*names):
    classes = "".join(f"class {name}(msgspec.Struct, tag=True):\n    size: int\n" for name in names)
    return f"{classes}Edited = {' | '.join(names)}"


MAIL, DRAFT = record("to: str"), record("to: str; is_draft: bool = False")
GIFT = "@dataclass\nclass Gift(Edited):\n    text: str = 'enjoy'"
BOX = record("item: T", "Box(Generic[T])")
STATE = "class State(StrEnum):\n    OPEN = auto()\n"
FLAGS = "class Edited(Flag):\n    READ = 1; WRITE = 2"
NOTE = "size: Annotated[int, msgspec.Meta(title='size')]"

OTHER_TYPES = {
    # The servers' type, the worker's type, a payload that the worker must get, and one that it must skip.
    "an untyped worker": (DRAFT, "Edited = Any", "Edited('a', True)", ""),
    "a worker with dicts": (DRAFT, "Edited = dict", "Edited('a', True)", ""),
    "an untyped queue": ("Edited = Any", MAIL, "{'to': 'a', 'more': 1}", ""),
    "a queue of dicts": ("Edited = dict[str, Any]", MAIL, "{'to': 'a', 'more': 1}", ""),
    "nested dicts": (f"{DRAFT}Edited, Mail = list[Edited], Edited", "Edited = list[dict]", "[Mail('a', True)]", ""),
    "a renamed class": (DRAFT, f"{record('to: str', 'Letter')}Edited = Letter", "Edited('a')", "Edited('a', True)"),
    "a typed dict": (DRAFT, record("to: str", "Edited(TypedDict)", ""), "Edited('a')", "Edited('a', True)"),
    "a subclass": (DRAFT + GIFT, MAIL, "Gift('a')", "Gift('a', True)"),
    "a float": ("Edited = int | None", "Edited = float", "7", "None"),
    "a list": ("Edited = tuple[int, int | None]", "Edited = list[int]", "(1, 2)", "(1, None)"),
    "a text for an enum": (f"{STATE}Edited = State | None", "Edited = str", "State.OPEN", "None"),
    "a text for a decimal": ("Edited = Decimal | None", "Edited = str", "Decimal('1.50')", "None"),
    "a generic record": (f"{BOX}Edited = Box[int | str]", f"{BOX}Edited = Box[int]", "Box(7)", "Box('seven')"),
    "combined flags": (f"{FLAGS}; ADMIN = 4", FLAGS, "Edited(3)", "Edited(5)"),
    "a tagged struct": (tagged("Small", "Tall", "Wide"), tagged("Small", "Tall"), "Tall(1)", "Wide(1)"),
    "a default factory": (
        record("to: str; tags: list[str] = field(default_factory=list); weight: float = 0"),
        MAIL,
        "Edited('a')",
        "Edited('a', ['new'])",
    ),
    "a private field of attrs": (
        record("to: str; _key: int = 0", head="@attrs.define"),
        record("to: str", head="@attrs.define"),
        "Edited('a')",
        "Edited('a', 5)",
    ),
    "a recursive record": (
        record("more: 'Edited | None' = None; is_draft: bool = False"),
        record("more: 'Edited | None' = None"),
        "Edited(Edited())",
        "Edited(Edited(is_draft=True))",
    ),
    "an annotation with metadata": (record(f"{NOTE}; more: int = 0"), record(NOTE), "Edited(1)", "Edited(1, 2)"),
    "an item of a named tuple": (
        record("size: int | str", "Edited(NamedTuple)", ""),
        record("size: int", "Edited(NamedTuple)", ""),
        "Edited(7)",
        "Edited('seven')",
    ),
    "a missing key": (
        record("to: NotRequired[str]", "Edited(TypedDict)", ""),
        record("to: str", "Edited(TypedDict)", ""),
        "{'to': 'a'}",
        "{}",
    ),
}


@pytest.fixture
def load(monkeypatch):
    """Imports one release's form of a type."""
    names = (f"release_{number}" for number in itertools.count())

    def load(side):
        module = types.ModuleType(next(names))
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(side.source, vars(module))
        return module

    return load


def shop_with(jobs, **attributes):
    return type("Shop", (Machine,), {"__annotations__": {"jobs": jobs}, "__module__": __name__, **attributes})


class Site:
    """A server in memory, and a worker with a different payload type. Its loop ends when it can get no job."""

    def __init__(self, served, own):
        self.cluster = InMemory(shop_with(served))
        self.jobs = self.cluster.connect().jobs
        self.of_worker = proxy_for(shop_with(own), Client(self.cluster._shared)).jobs

    def add(self, *payloads):
        """Put jobs as a command of the owner did in release 0.14, without a check or a conversion."""
        self.cluster.machine.jobs._txraft_revision = 12
        for payload in payloads:
            self.cluster.machine.jobs.put(payload)

    def work(self, **options):
        """Return the payloads that the worker gets, by id."""
        done = {}
        for job in self.of_worker.work(**options):
            with job:
                done[job.id] = job.payload
        self.cluster.machine.jobs.check()
        return done

    def left(self):
        return [(each.id, each.state, each.attempt) for each in self.jobs.listing()]

    @property
    def entries(self):
        return self.cluster._replica.typed.position[0]


@pytest.mark.parametrize("is_ahead", [False, True], ids=["behind", "ahead"])
@pytest.mark.parametrize("edit", EDITS, ids=str)
def test_a_job_keeps_its_meaning_or_waits(edit, is_ahead, load, caplog):
    served, own = map(load, (edit.old, edit.new) if is_ahead else (edit.new, edit.old))
    site = Site(Jobs[served.Edited], Jobs[own.Edited])
    payloads = [served.own(), served.shared()] if served.own() is not None else [served.shared()]
    for payload in payloads:
        site.jobs.put(payload)
    is_skipped = str(edit) in SKIPPED_BY_BOTH or (str(edit) in SKIPPED_BY_OLD and not is_ahead)
    assert site.work() == ({} if is_skipped else {len(payloads): own.shared()})
    assert site.left() == [(each, "waiting", 0) for each in range(1, len(payloads) + is_skipped)]
    assert len(caplog.records) == bool(site.left())


@pytest.mark.parametrize(("served", "own", "readable", "skipped"), OTHER_TYPES.values(), ids=OTHER_TYPES)
def test_a_worker_with_a_different_type_gets_the_jobs_that_it_can_read(served, own, readable, skipped, load):
    served, own = load(Side(PRELUDE + served, readable, skipped)), load(Side(PRELUDE + own, "None"))
    site = Site(Jobs[served.Edited], Jobs[own.Edited])
    site.add(served.shared(), *[served.own()] * bool(skipped))
    assert ([*site.work()], site.left()) == ([1], [(2, "waiting", 0)] * bool(skipped))
    assert site.jobs.claim("next") is None or site.jobs.job_of("next").token == 2, "the worker has claimed job 2"


INNER = "@dataclass(frozen=True)\nclass Inner:\n    sizes: Sequence[float] = (0,)\n"
SECRET = "@attrs.frozen\nclass Secret:\n    _key: int = attrs.field(default=0, eq=False)\n"
DEFAULTS = {
    # A field that the servers have added, and a value that differs from its default.
    "Sequence[str] = ()": "['b']",
    "list[str] = ()": "['b']",
    "tuple[str, ...] = field(default_factory=list)": "('b',)",
    "set[int] = (3, 1, 2)": "{1, 2}",
    "Sequence[float] = (0, 1)": "[0.0, 2.0]",
    "Mapping[str, Sequence[int]] = field(default_factory=lambda: {'a': ()})": "{'a': [0]}",
    "float = float('nan')": "0.0",
    "Decimal = 0": "Decimal('0.01')",
    "Sequence[Decimal] = (0,)": "[Decimal(1)]",
    "date = '2020-01-01'": "date(2020, 1, 2)",
    "int | bool = 0": "False",
    "Any = ()": "[0]",
    "Inner = Inner()": "Inner([1.0])",
    "Secret = Secret()": "Secret(1)",
}


@pytest.mark.parametrize(("added", "used"), DEFAULTS.items(), ids=DEFAULTS)
def test_only_the_jobs_that_use_an_added_field_wait_however_its_default_is_written(added, used, load):
    source = PRELUDE + INNER + SECRET + record(f"to: str; added: {added}")
    served, own = load(Side(source, "Edited('a')", f"Edited('b', {used})")), load(Side(MAIL, "Edited('a')"))
    site = Site(Jobs[served.Edited], Jobs[own.Edited])
    site.add(served.own(), served.shared())
    assert (site.work(), site.left()) == ({2: own.shared()}, [(1, "waiting", 0)])


RENAMED = {
    # The source of a type, in which each release puts its own word for NAME, and a payload with the list `many`.
    "a record": (record("sizes: list[int]", "NAME") + "Edited = NAME", "NAME(many)"),
    "a named tuple": (record("sizes: list[int]", "NAME(NamedTuple)", "") + "Edited = NAME", "NAME(many)"),
    "a nested record": (record("sizes: list[int]", "NAME") + "Edited = dict[str, NAME | None]", "{'a': NAME(many)}"),
    "a recursive record": (
        record("sizes: list[int]; more: 'NAME | None' = None", "NAME") + "Edited = NAME",
        "NAME([], NAME(many))",
    ),
    "a tagged struct": (
        record("sizes: list[int]", "NAME(msgspec.Struct, tag='a')", "")
        + record("size: int", "Middle(msgspec.Struct, tag='b')", "")
        + "Edited = NAME | Middle",
        "NAME(many)",
    ),
}


@pytest.mark.parametrize(("source", "payload"), RENAMED.values(), ids=RENAMED)
def test_a_worker_whose_class_only_has_a_different_name_gets_large_jobs_without_a_check(source, payload, load):
    source = f"{PRELUDE}many = [*range({MAX_EXAMINED_VALUES})]\n{source}"
    served, own = (load(Side(source.replace("NAME", it), payload.replace("NAME", it))) for it in ("Card", "Parcel"))
    site = Site(Jobs[served.Edited], Jobs[own.Edited])
    site.add(served.shared(), served.shared())
    assert site.work() == {1: own.shared(), 2: own.shared()}
    assert site.cluster._replica.typed.counts["jobs._txraft_readable"].calls == 1


def test_a_struct_whose_tag_is_its_name_cannot_be_renamed(load):
    served, own = (load(Side(PRELUDE + tagged(name), f"{name}(1)")) for name in ("Card", "Parcel"))
    site = Site(Jobs[served.Edited], Jobs[own.Edited])
    site.add(served.shared())
    assert (site.work(), site.left()) == ({}, [(1, "waiting", 0)])


def test_skipped_jobs_stay_overdue_and_first_in_line(caplog):
    site = Site(Jobs[int | str], Jobs[int])
    site.add("a", 1, "b", "cancelled", *range(2, 20), "c")
    site.jobs.cancel(4)
    site.cluster.pass_time(timedelta(minutes=5))
    assert [*site.work(batch=8).values()] == [*range(1, 20)]
    [queue] = site.jobs.overview()
    assert (queue.ready, queue.due, len(caplog.records)) == (3, -timedelta(minutes=5), 1)
    assert [site.jobs.claim(name).payload for name in "xyz"] == [*"abc"]


def test_a_worker_that_skips_jobs_still_works_in_batches():
    site = Site(Jobs[int | str], Jobs[int])
    site.add("a", *range(100))
    before = site.entries
    assert len(site.work(batch=64)) == 100 and site.entries - before < 50


def test_a_worker_that_skips_jobs_gets_a_payload_that_is_too_large_for_a_command():
    site = Site(Jobs[int | str], Jobs[str])
    site.add(1, "a" * 100_000, "b" * 100_000)
    assert [*site.work()] == [2, 3]


def test_a_worker_looks_at_a_limited_number_of_jobs(monkeypatch):
    monkeypatch.setattr(state, "MAX_SKIPPED", 3)
    site = Site(Jobs[int | str], Jobs[int])
    site.add("a", "b", 1, "c", 2)
    assert site.work() == {3: 1}


# -- the commands


Shop, OLD_TYPE = shop_with(Jobs[int | str]), described(int)
Later = shop_with(Jobs[int | str | None], version=2)


def offer_to(log, worker, machine=Shop):
    return log.ask(machine.jobs._txraft_readable, OLD_TYPE, worker, "", 1)[0]


def claim(log, worker, offer, done=(), machine=Shop):
    """Return the id of the claimed job, 0 for none, or None if the offer is refused."""
    answer = log.call(machine.jobs._txraft_claim, worker, LEASE, "", done, 1, True, offer)
    return answer and (answer[3].id if answer[3] else 0)


def test_a_worker_that_skips_a_due_job_is_no_longer_asked_first():
    log = Log(Shop)
    log.call(Shop.jobs.claim, "new")
    assert claim(log, "old", offer_to(log, "old")) == 0
    log.call(Shop.jobs.put, "a")
    assert log.ask(Shop.jobs.turn, "new") == 1
    assert claim(log, "old", offer_to(log, "old")) == 0
    assert [log.ask(Shop.jobs.turn, each) for each in ("new", "old")] == [0, 1]


def test_a_payload_that_does_not_fit_the_servers_type_is_offered_so_that_it_can_fail():
    log = Log(Shop)
    for payload in ("a", [1]):
        log.replica.machine.jobs.put(payload)
    assert offer_to(log, "old")[1] == (2,)


class OwnClaims(Jobs[int | str]):
    @command
    def claim(self, worker: str, lease: timedelta = LEASE, queue: str = "") -> Claimed[int | str] | None:
        return super().claim(worker, lease, queue)


@pytest.mark.parametrize("jobs", [Jobs[int], Jobs[Any], OwnClaims])
def test_the_same_type_an_untyped_queue_and_an_overridden_claim_need_no_further_query(jobs):
    machine = shop_with(jobs)
    assert offer_to(Log(machine), "old", machine)[1] is None


def test_a_job_that_arrives_after_the_offer_is_not_claimed():
    log = Log(Shop)
    log.call(Shop.jobs.put, 1)
    offer = offer_to(log, "slow")
    log.call(Shop.jobs.put, "a")
    assert [claim(log, each, offer) for each in ("quick", "slow")] == [1, 0]


def test_a_batch_ends_before_a_job_that_the_worker_skips():
    log = Log(Shop)
    for payload in ("a", 1, 2, "b", 3):
        log.call(Shop.jobs.put, payload)
    log.call(Shop.jobs._txraft_claim, "old", LEASE, "", (), 8, True, offer_to(log, "old"))
    assert [each.id for each in log.ask(Shop.jobs.listing, None, "running")] == [2, 3]


def test_a_repeated_claim_gets_the_same_job_in_the_same_attempt():
    log = Log(Shop)
    for payload in ("a", 1):
        log.call(Shop.jobs.put, payload)
    assert [claim(log, "old", offer_to(log, "old")) for _ in range(2)] == [2, 2]
    assert log.ask(Shop.jobs.job_of, "old").attempt == 1


def test_a_last_attempt_is_not_prefetched():
    log = Log(Shop)
    for payload in (1, "a", 2):
        log.call(Shop.jobs.put, payload, attempts=1)
    assert claim(log, "old", offer_to(log, "old")) == 1
    assert claim(log, "old", offer_to(log, "old"), done=((1, 1),)) == 0
    assert claim(log, "old", offer_to(log, "old")) == 3


def test_a_deployment_outdates_an_offer_and_a_newer_class_replays_the_claims_alike():
    log = Log(Shop)
    for payload in ("a", 1, 2):
        log.call(Shop.jobs.put, payload)
    offer = offer_to(log, "old")
    assert offer == (917397125, (2, 3)), "logs contain this checksum"
    assert claim(log, "old", offer) == 2
    replayed = log.replayed(Later)
    assert replayed.state() == log.replica.state()
    log.replica = replayed
    log.append(replayed.upgrade)
    assert claim(log, "other", offer) is None
    assert claim(log, "other", offer_to(log, "other")) == 3


def test_each_query_examines_a_few_payloads_and_never_the_same_again():
    log = Log(Shop)
    for payload in [*["a" * state.EXAMINED_BYTES] * 3, 1]:
        log.call(Shop.jobs.put, payload)
    answers = [log.ask(Shop.jobs._txraft_readable, OLD_TYPE, worker, "", 1) for worker in "abcde"]
    assert [each and (each[0][1], each[1]) for each in answers] == [None, None, None, ((4,), 1), ((4,), 1)]


def test_a_worker_asks_until_it_has_passed_large_payloads():
    site = Site(Jobs[int | str], Jobs[int])
    site.add(1, *["a" * state.EXAMINED_BYTES] * 3, 2)
    assert site.work() == {1: 1, 5: 2}


def test_a_finished_job_is_reported_before_the_backlog_has_been_examined():
    site = Site(Jobs[int | str], Jobs[int])
    site.add(1, *["a" * state.EXAMINED_BYTES] * 10)
    loop = iter(site.of_worker.work())
    with next(loop):
        pass
    assert site.jobs.totals().finished == 1
    assert site.cluster._replica.typed.counts["jobs._txraft_readable"].calls == 2
    assert [*loop] == []


@pytest.mark.parametrize("kind", [list, set])
def test_a_payload_with_too_many_values_waits_for_the_right_type(kind):
    site = Site(Jobs[kind[int] | None], Jobs[kind[int]])
    site.add(kind(range(MAX_EXAMINED_VALUES)), kind(range(100)))
    assert [*site.work()] == [2]


def test_a_renamed_field_is_not_replaced_by_a_different_default(load):
    served = load(Side(record("delay_min: int = 0"), "Edited()"))
    site = Site(Jobs[served.Edited], Jobs[load(Side(record("delay_s: int = 300"), "None")).Edited])
    site.add(served.shared())
    assert (site.work(), site.left()) == ({}, [(1, "waiting", 0)])


class WithRollback(Machine):
    jobs: Jobs[int | str]
    db: Database = Database("CREATE TABLE notes (text TEXT)")


@pytest.mark.parametrize("machine", [Shop, WithRollback])
def test_a_refused_claim_loses_no_skipped_job(machine):
    log = Log(machine)
    for payload in ("a", 1):
        log.call(machine.jobs.put, payload, key=str(payload))
    with pytest.raises(ValueError, match="worker"):
        claim(log, "", offer_to(log, "old"))
    log.replica.machine.jobs.check()
    assert log.call(machine.jobs.claim, "new").payload == "a"


# -- descriptions that no worker sends


def reader_of(description, meanings=None):
    return msgspec.msgpack.encode([description, meanings or {}])


def test_a_description_that_is_too_deep_is_ignored():
    offer, _ = Log(Shop).ask(Shop.jobs._txraft_readable, b"\x91" * 50_000, "old", "", 1)
    assert offer[1] is None


MALFORMED = [[], 7, None, "", {"a": 1}, ["list"], ["list", "int", "int"], ["record"], ["row", 1], ["one of", []]]
MALFORMED += [["record", "A", each] for each in (7, [], [[], "int", True], ["a", "int"], ["a", [], True])]
REFUSED = [
    *((each, "malformed") for each in (b"", b"\x01", b"\xc1[", b"\xc1\xc1\x01", b"\x81\x80" + b"\x91" * 200)),
    *((reader_of(each), "malformed") for each in MALFORMED),
    *((reader_of(["|", "str", ["list", each]]), "malformed") for each in MALFORMED),
    (reader_of("int", {"A": 1}), "malformed"),
    # A big integer as a key hides the depth from a decoder that has no types.
    (b"\xc1\xc1\x92\x82\xd4\x00\x01\x00\x01" + b"\x91" * 50_000 + b"\x00\x80", "malformed"),
    (reader_of(["|", *["int"] * 20_000]), "80,0.. bytes, but the servers accept 65,5.."),
    (reader_of("int", {str(each): {} for each in range(201)}), "201 enums and named tuples"),
]


@pytest.mark.parametrize(("reader", "text"), REFUSED, ids=lambda each: repr(each[:30]))
def test_a_malformed_or_large_description_is_refused_and_is_no_bug(reader, text):
    with pytest.raises(ValueError, match=text) as caught:
        readability_test(int | str, reader)
    assert not bugs._is_bug(caught.value) and caught.value.__cause__ is None


def test_a_worker_with_a_much_larger_type_is_told_why_and_uses_no_attempt():
    site = Site(Jobs[str], Jobs[Literal["a", "b" * (MAX_EXTRA_BYTES + 1)]])
    site.add("a")
    with pytest.raises(ValueError, match="deploy the worker's class on the servers first"):
        site.work()
    assert site.left() == [(1, "waiting", 0)]


def test_the_limit_on_descriptions_spares_large_types_that_the_servers_have_too(load):
    def with_members(count):
        return load(Side(f"Edited = Enum('Edited', [f'{{each:0100}}' for each in range({count})])", "None")).Edited

    served, own = with_members(1001), with_members(1000)
    assert len(described(own)) > MAX_EXTRA_BYTES
    assert [*map(readability_test(served, described(own)), [served(1000), served(1001)])] == [True, False]
    assert readability_test(Any, described(own)) is None


@dataclass
class Link:
    more: "Link | None" = None
    size: int = 0


def calls_in(step):
    calls = itertools.count()
    sys.setprofile(lambda *_: next(calls))
    try:
        step()
    finally:
        sys.setprofile(None)
    return next(calls)


def link(width):
    more = ["more", ["|", *["Link"] * width], False]
    return ["record", "Link", more, ["size", "int", False], *([str(each), "int", False] for each in range(width))]


@pytest.mark.parametrize(
    ("kind", "payload", "describe"),
    [
        (list[int | None], [1] * 20, lambda width: ["list", ["|", *["str"] * width, "int"]]),
        (list[int | None], [0] * 20, lambda width: ["list", ["one of", *range(width, -1, -1)]]),
        (list[list[int | None]], [[1, None]], lambda width: ["list", ["|", *[["list", "int"]] * width]]),
        (Link, Link(Link(Link())), link),
    ],
    ids=["union", "enum", "nested union", "recursive union in a wide record"],
)
def test_the_steps_for_a_payload_do_not_depend_on_the_width_of_a_description(kind, payload, describe):
    narrow, wide = (readability_test(kind, reader_of(describe(width))) for width in (1, 30))
    assert narrow(payload) == wide(payload)
    assert calls_in(lambda: narrow(payload)) == calls_in(lambda: wide(payload))


def test_many_different_descriptions_do_not_accumulate():
    def used_after(numbers):
        for number in numbers:
            log.ask(Shop.jobs._txraft_readable, reader_of(f"{number}{'x' * 50_000}"), "old", "", 1)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    log = Log(Shop)
    log.call(Shop.jobs.put, 1)
    tracemalloc.start()
    try:
        before = used_after(range(10))
        assert used_after(range(10, 60)) - before < 100_000
    finally:
        tracemalloc.stop()


# -- the revision


def test_a_pending_revision_does_not_permit_a_new_payload_type_without_a_version():
    entry = TypedStateMachine(shop_with(Jobs[int])).versions_entry(Level.V0_11)
    with pytest.raises(WrongVersion, match="the version of Shop is still 1"):
        TypedStateMachine(shop_with(Jobs[int | str])).apply(1, [entry], 0)


def test_a_class_that_has_the_revision_of_a_different_part_keeps_its_schema():
    class Both(Locks, Jobs[str]):
        def wake_at(self): ...
        def wake(self): ...

    assert "_txraft_claim" not in schema_of(Both).methods
