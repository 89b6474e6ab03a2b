"""A command with an idempotency key is applied once, in a simulated cluster."""

import contextlib
import hashlib
from functools import partial

import attrs
import pytest
from twisted.internet.defer import Deferred

from tests.support.machine_kinds import SELL
from tests.support.nodes import Outcome, started
from tests.support.seeds import seeds
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped
from txraft.errors import AnswerNotKept, KeyReused, NotAllowed, OutcomeUnknown, Refusal, TooManyKeys
from txraft.node.requests.session import repeat_if_unknown
from txraft.sessions import idempotency
from txraft.sessions.idempotency import KeyedCommand, hash_of
from txraft.sessions.results import encode_answer
from txraft.sessions.table import SessionTable, decode_entry
from txraft.sessions.users import ChangeKind, UserChange
from txraft.testing.checks.invariants import require
from txraft.testing.simulation import Options, Simulation
from txraft.testing.workloads.registers import RegisterClients, RegisterMachine
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call


@pytest.fixture(autouse=True)
def children_never_die(request, monkeypatch):
    if "seed" not in request.fixturenames:
        monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


class Echo(RegisterMachine):
    """Its result is the last word of the command, and how many commands there were."""

    def apply(self, first_index, commands, time_ms):
        return [b"%b %d" % (command.split()[-1], self._apply(command)[1]) for command in commands]


def begin(node, key, command, user="", values=b""):
    waiter = Deferred()
    try:
        node.keyed.submit(user, key, command, command, waiter, values)
    except Refusal as refusal:
        waiter.errback(refusal)
    return waiter


def finish(cluster, deferred):
    outcome = Outcome(deferred)
    assert cluster.run_until(lambda: bool(outcome.fired))
    return outcome.value


def call(cluster, key, word=b"a", user="", node=None, values=b""):
    return finish(cluster, begin(node or cluster.elect(), key, b"write k " + word, user, values))


def change_user(cluster, kind, name, **rights):
    change = UserChange(kind, name, **rights).encode()
    assert finish(cluster, cluster.elect().propose_session_entries([change], 0, False)) == [None]


def restart_from_snapshots(cluster):
    cluster.run(0.5)
    for node in cluster.running():
        finish(cluster, node.take_snapshot())
    for server_id in cluster.ids:
        cluster.crash(server_id)
    cluster.start()


def follower(cluster):
    return next(node for node in cluster.running() if node is not cluster.elect())


def test_each_server_repeats_the_first_answer_also_after_a_restart_from_snapshots():
    cluster, _ = started(3, Echo)
    cluster.run(0.5)
    assert [call(cluster, b"one", node=node) for node in cluster.running()] == [b"a 1"] * 3
    restart_from_snapshots(cluster)
    assert [call(cluster, b"one"), call(cluster, b"two")] == [b"a 1", b"a 2"]


def test_concurrent_requests_with_one_key_are_applied_once():
    cluster, _ = started(3, Echo)
    cluster.run(0.5)
    begun = [begin(node, b"one", b"write k a") for node in cluster.running() * 2]
    assert [finish(cluster, each) for each in begun] == [b"a 1"] * 6


def test_a_key_with_other_arguments_is_refused():
    cluster, _ = started(1, Echo)
    call(cluster, b"one")
    assert isinstance(call(cluster, b"one", b"b"), KeyReused)
    assert [call(cluster, b"one"), call(cluster, b"two")] == [b"a 1", b"a 2"]


def test_a_refusal_that_did_nothing_leaves_the_key_unused():
    cluster, _ = started(1, Echo)
    assert [call(cluster, b"one", word) for word in (b"?", b"?", b"a", b"a")] == [b"? 1", b"? 2", b"a 3", b"a 3"]


def test_an_answer_that_is_too_large_reaches_only_the_first_caller():
    cluster, _ = started(1, Echo)
    word = b"x" * 70_000
    assert call(cluster, b"one", word) == word + b" 1"
    assert isinstance(call(cluster, b"one", word), AnswerNotKept)
    assert call(cluster, b"two") == b"a 2"


def test_keys_belong_to_their_user():
    cluster, _ = started(1, Echo, max_idempotency_keys=1)
    for name in ("ann", "bob"):
        change_user(cluster, ChangeKind.ADD, name, password="x")
    assert [call(cluster, b"one", user=name) for name in ("ann", "bob", "ann")] == [b"a 1", b"a 2", b"a 1"]


def test_the_rights_are_checked_before_a_kept_answer_is_returned():
    cluster, _ = started(1, Echo)
    assert call(cluster, b"one") == b"a 1"
    change_user(cluster, ChangeKind.ADD, "ann", password="x")
    assert isinstance(call(cluster, b"one"), NotAllowed)
    assert call(cluster, b"one", user="ann") == b"a 2"
    change_user(cluster, ChangeKind.CHANGE, "ann", may_write=False)
    assert isinstance(call(cluster, b"one", user="ann"), NotAllowed)
    change_user(cluster, ChangeKind.ADD, "default")
    assert call(cluster, b"one") == b"a 1"


def test_a_user_that_was_removed_and_added_gets_no_old_answer_and_no_second_execution():
    cluster, _ = started(1, Echo)
    change_user(cluster, ChangeKind.ADD, "ann", password="x")
    call(cluster, b"one", user="ann")
    change_user(cluster, ChangeKind.REMOVE, "ann")
    assert isinstance(call(cluster, b"one", user="ann"), NotAllowed)
    change_user(cluster, ChangeKind.ADD, "ann", password="y")
    restart_from_snapshots(cluster)
    assert isinstance(call(cluster, b"one", user="ann"), AnswerNotKept)
    assert [call(cluster, b"two", user="ann") for _ in range(2)] == [b"a 2", b"a 2"]


@pytest.mark.parametrize("limit", [{"max_idempotency_keys": 2}, {"max_idempotency_bytes": 400}])
def test_a_user_at_the_limit_is_refused_and_keeps_each_key_for_its_age(limit):
    cluster, _ = started(1, Echo, idempotency_age=5000, **limit)
    call(cluster, b"one"), call(cluster, b"two")
    cluster.run(4.8)
    refusal = call(cluster, b"three")
    assert isinstance(refusal, TooManyKeys)
    assert cluster.elect().sessions.idempotency.usage() == (2, 2 * (idempotency.KEY_BYTES + 8))
    assert 150 < refusal.wait_ms < 250
    assert call(cluster, b"one") == b"a 1"
    cluster.run(0.3)
    assert [call(cluster, b"three"), call(cluster, b"one")] == [b"a 3", b"a 4"]


def test_a_clock_that_jumps_ahead_drops_no_key():
    cluster, _ = started(1, Echo, idempotency_age=5000)
    call(cluster, b"one")
    cluster.servers["s1"].wall_shift_ms = 10**9
    assert call(cluster, b"one") == b"a 1"


def test_either_hash_may_match_also_after_a_restart_from_snapshots():
    cluster, _ = started(3, Echo)
    cluster.run(0.5)
    assert [call(cluster, b"old"), call(cluster, b"new", values=b"v")] == [b"a 1", b"a 2"]
    restart_from_snapshots(cluster)
    cluster.run(1)
    retries = [(b"a", b""), (b"a", b"w"), (b"b", b"v")]
    assert [call(cluster, b"new", word, node=follower(cluster), values=v) for word, v in retries] == [b"a 2"] * 3
    assert call(cluster, b"old", values=b"v") == b"a 1"
    for key, values in (b"new", b"w"), (b"new", b""), (b"old", b"v"), (b"old", b""):
        assert isinstance(call(cluster, key, b"b", values=values), KeyReused)


def test_a_refusal_after_an_unknown_outcome_does_not_say_that_nothing_was_done():
    cluster, leader = started(1, Echo)
    entry = KeyedCommand("gone", bytes(16), bytes(16), 1000, 10, b"write k a").encode()
    unknown = Deferred().addErrback(
        repeat_if_unknown, partial(leader.propose_session_entries, [entry], 0, False), cluster.clock, 1e9
    )
    unknown.errback(OutcomeUnknown(0, "the leader has changed"))
    assert isinstance(finish(cluster, unknown)[0].value, OutcomeUnknown)


def test_the_comparison_of_replicas_finds_a_lost_key():
    cluster = Cluster(1, 3, Echo)
    cluster.record.compares, cluster.record.skews = True, {}
    cluster.record.require_table = lambda *facts: None
    cluster.start()
    cluster.run(2)
    call(cluster, b"one")
    assert finish(cluster, cluster.elect().replicas.check()).result == "equal"
    odd = follower(cluster)
    odd.sessions.idempotency._accounts["default"].sweep(10**12)
    found = finish(cluster, cluster.elect().replicas.check())
    assert [*found.quarantined] == [odd.raft.server_id]
    assert odd.sessions.comparisons.last.alarms[odd.raft.server_id].parts == (idempotency.PART,)


@pytest.mark.gate
def test_a_key_outlives_a_deployment_of_changed_code(monkeypatch):
    show_code(monkeypatch)
    world = World()

    def sell(name, number, amount):
        waiter = begin(world.node(name), b"%d" % number, encode_call(SELL, (number, amount), {}))
        return decode_outcome(SELL, finish(world.cluster, waiter))

    assert sell("s1", 100, 5000) == 5000
    world.deploy("s1", capped)
    assert sell("s2", 101, 20) == 5020
    for name in ("s2", "s3"):
        world.deploy(name, capped)
    world.wait(lambda: world.all_serve(capped))
    assert [sell("s1", 100, 5000), sell("s1", 101, 20), sell("s1", 102, 5000)] == [5000, 5020, 6020]


# -- the table


def add(table, key, elapsed_ms=0, age_ms=1000, user="", result=b"=", values_hash=b""):
    entry = KeyedCommand(user, hash_of(key), bytes(16), age_ms, 1000, b"", values_hash)
    assert decode_entry(entry.encode()) == entry
    return table.idempotency.apply(entry, elapsed_ms, lambda command: result, None)


def test_a_table_that_has_never_had_a_key_has_no_record():
    assert [*SessionTable().chunks()] == [*SessionTable().image()] == []


def test_an_image_does_not_show_later_keys():
    table = SessionTable()
    add(table, b"one")
    before, image = [*table.chunks()], table.image()
    add(table, b"two", 5000)
    assert [*image] == before != [*table.chunks()]


def test_a_key_with_a_short_age_does_not_wait_for_one_with_a_long_age():
    table = SessionTable()
    add(table, b"long", age_ms=10**6, result=b"first"), add(table, b"short", result=b"first")
    assert [add(table, key, 1001, result=b"second") for key in (b"long", b"short")] == [b"first", b"second"]


def test_entries_of_others_drop_the_expired_keys_of_a_quiet_user_in_steps():
    table = SessionTable()
    for name in ("ann", "bob"):
        table.change_user(UserChange(ChangeKind.ADD, name, "x"))
    for number in range(40):
        add(table, b"%d" % number, user="ann")
    counts = [add(table, b"one", 2000, user="bob") and len(table.idempotency) for _ in range(2)]
    assert counts == [1 + 40 - 32, 1], "the size of a step is part of the format"
    assert table.idempotency.size_of("ann") == 0


def test_answers_that_differ_in_their_line_numbers_have_one_digest():
    tables = SessionTable(), SessionTable()
    for table, result in zip(tables, (b"! at bank.py:9", b"! at bank.py:12"), strict=True):
        add(table, b"one", result=result)
    assert len({table.idempotency.digest(lambda count: None) for table in tables}) == 1


def test_the_formats_of_keys_never_change():
    tables = SessionTable(), SessionTable()
    add(tables[0], b"one"), add(tables[1], b"one", values_hash=b"v" * 16)
    user, key, head = b"U\0\0\0\0\7default", hash_of(b"one"), (1000).to_bytes(8) + bytes(20)
    answer = encode_answer(b"=")
    for table, letter, values in zip(tables, (b"i", b"j"), (b"", b"v" * 16), strict=True):
        record = head + values + answer
        assert [*table.chunks()] == [letter.upper() + user + letter + key + len(record).to_bytes(4) + record]
        assert table.idempotency.digest(lambda count: None) == hashlib.blake2b(user + key + head + values).digest()
    entry = KeyedCommand("ann", b"k" * 16, b"a" * 16, 1, 2, b"call", b"v" * 16).encode()
    assert entry == b"j" + b"k" * 16 + b"a" * 16 + (1).to_bytes(8) + b"\0\0\0\2\3" + b"v" * 16 + b"anncall"


@pytest.mark.parametrize("values_hash", [b"", b"v" * 16])
def test_a_cut_snapshot_or_entry_raises_a_value_error(values_hash):
    table = SessionTable()
    add(table, b"one", values_hash=values_hash)
    [chunk], entry = table.chunks(), KeyedCommand("ann", bytes(16), bytes(16), 1, 1, b"", values_hash).encode()
    for length in range(1, len(chunk)):
        cut = SessionTable()
        with contextlib.suppress(ValueError):
            cut.add(chunk[:length])
        assert len(cut.idempotency) == 0
    for length in range(1, len(entry)):
        with pytest.raises(ValueError, match="incomplete"):
            decode_entry(entry[:length])


# -- under faults

AGE_MS = 4000


@attrs.define
class Write:
    command: bytes
    value: bytes
    call: object
    seen_before: int
    began_ns: int
    answer: object = None


class KeyClients(RegisterClients):
    """Each write has a key. Clients repeat recent ones at any server, with and without an answer, as a plugin too."""

    def __init__(self, now_ns):
        super().__init__(now_ns)
        self.now_ns, self.writes, self.changed, self.repeated = now_ns, [], [], 0

    def draw(self, rng):
        kind, key = super().draw(rng)
        return (kind, key) if kind == "read" else (rng.choice((kind, "again")), key, str(rng.randrange(30)))

    def request(self, node, kind, key, *back):
        if not back:
            return super().request(node, kind, key)
        # An attempt may wait for a leader, so it must begin well before the key expires.
        recent = [each for each in self.writes[-30:] if self.now_ns() - each.began_ns < AGE_MS * 10**6 / 4]
        if kind == "again" and recent:
            write = recent[int(back[0]) % len(recent)]
        else:
            write = Write(*self.write(key.encode(), kind.replace("again", "write")), self.answered_from, self.now_ns())
            self.writes.append(write)
        if len(write.command) % 2:
            begun = node.propose(write.command, key=write.value)
        else:
            begun = begin(node, write.value, write.command, values=write.value)
        return begun.addCallbacks(partial(self.answered, write), self.failed)

    def answered(self, write, answer):
        if write.answer is None:
            write.answer = answer
            self.record_answer(answer, write.value, write.seen_before)
            write.call.returned(answer[0])
        else:
            self.repeated += 1
            self.changed += [(write.answer, answer)] * (answer != write.answer)
        return True

    def failed(self, failure):
        self.outcomes.failed(failure)
        return False

    def check_history(self):
        require(not self.changed, "a repetition got another answer", *self.changed)
        return super().check_history()


class WithKeys(Simulation):
    def _make_workload(self):
        return KeyClients(lambda: int(self.cluster.clock.now * 1e9))


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(3, 24))
def test_each_command_is_applied_once_under_faults(seed):
    simulation = WithKeys(Options.expand(seed, "sessions"))
    limits = {"max_idempotency_keys": 60} if seed % 2 else {"max_idempotency_bytes": 70 * idempotency.KEY_BYTES}
    simulation.cluster.settings |= {"idempotency_age": AGE_MS, "forward_timeout": 1000, **limits}
    report = simulation.run()
    assert not report.is_undecided
    assert simulation.workload.repeated or seed >= 3
