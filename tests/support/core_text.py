"""
Helpers that write servers, logs and messages as text.

A log is written as `1:a 1:b 2:c`, with `term:command` for each entry. A no-op is `2:-`, and a membership `1:{1,2,3}`.
"""

from __future__ import annotations

import random

from txraft.core.change import Change
from txraft.core.log import EntryKind, EntryRun, Log, LogSlice
from txraft.core.membership import Membership
from txraft.core.messages import (
    AppendEntries,
    AppendEntriesResponse,
    HardState,
    Message,
    PreVoteResponse,
    Refusal,
    RequestVoteResponse,
)
from txraft.core.progress import ReplicationState
from txraft.core.raft import Raft, RaftSettings, Ready

SETTINGS = RaftSettings(
    min_election_ticks=10,
    max_election_ticks=20,
    heartbeat_ticks=5,
    vote_retry_ticks=4,
    append_retry_ticks=4,
    max_append_bytes=1000,
    max_inflight_bytes=4000,
    max_uncommitted_bytes=100_000,
    catch_up_rounds=3,
)


def membership(text: str) -> Membership:
    """
    Parse a membership. `1,2,3` are voters. `1,2/3` has the learner 3. `1,2,3<1,2` is joint, with the new voters first.

    `1,2->1,2,3/4` waits for new servers to catch up. The members after the change are behind the arrow.
    """
    text, _, wanted = text.partition("->")
    text, _, learners = text.partition("/")
    new, _, old = text.partition("<")
    next_voters, _, next_learners = wanted.partition("/")

    def ids(part: str) -> tuple[str, ...]:
        return tuple(sorted(part.split(","))) if part else ()

    return Membership("test", ids(new), ids(old), ids(learners), ids(next_voters), ids(next_learners))


def show_membership(one: Membership) -> str:
    """Return the text from which `membership` makes this one."""
    text = ",".join(one.voters)
    text += f"<{','.join(one.outgoing)}" if one.outgoing else ""
    text += f"/{','.join(one.learners)}" if one.learners else ""
    if one.next_voters:
        text += f"->{','.join(one.next_voters)}"
        text += f"/{','.join(one.next_learners)}" if one.next_learners else ""
    return text


def change(text: str) -> Change:
    """Parse a change: `+4` makes 4 a voter, `~4` a learner, and `-4` removes it."""
    asked = {sign: tuple(word[1:] for word in text.split() if word[0] == sign) for sign in "+~-"}
    return Change(asked["+"], asked["~"], asked["-"])


def entry_runs(text: str, first_index: int = 1) -> list[EntryRun]:
    """Return the entries of a log's text, each as a run."""
    runs = []
    for index, word in enumerate(text.split(), first_index):
        term, _, data = word.partition(":")
        kind, command = EntryKind.COMMAND, data.encode()
        if data == "-":
            kind, command = EntryKind.NOOP, b""
        elif data.startswith("{"):
            kind, command = EntryKind.CONFIGURATION, membership(data.strip("{}")).encode()
        runs.append(EntryRun(index, int(term), kind, 0, [command]))
    return runs


def make_log(text: str) -> Log:
    """Return a log that is on disk."""
    log = Log()
    for run in entry_runs(text):
        log.extend(run)
    log.take_unwritten()
    log.made_durable(log.last_index, log.last_term)
    return log


def show(log: Log) -> str:
    """Return a log as text. `..5@2` in front: entries up to 5 were compacted, the last one of term 2."""
    words = [f"..{log.base_index}@{log.base_term}"] if log.base_index else []
    for run in log.runs(log.first_index, log.last_index + 1) if log.last_index > log.base_index else []:
        for command in run.commands:
            data = command.decode()
            if run.kind is EntryKind.NOOP:
                data = "-"
            elif run.kind is EntryKind.CONFIGURATION:
                data = "{" + show_membership(Membership.decode(command)) + "}"
            words.append(f"{run.term}:{data}")
    return " ".join(words)


def make_server(
    server_id: str = "1",
    *,
    term: int = 0,
    log: str = "",
    voters: str = "1,2,3",
    voted_for: str | None = None,
    settings: RaftSettings = SETTINGS,
    seed: int = 0,
) -> Raft:
    """Return a follower whose log is on disk. It has the membership `voters` in term 1, and then `log`."""
    full_log = make_log(f"1:{{{voters}}} {log}" if voters else log)
    state = HardState(max(term, full_log.last_term), voted_for)
    return Raft(server_id, settings, random.Random(f"{seed}/{server_id}"), state, full_log)


def append_entries(
    term: int, prev: str = "0@0", entries: str = "", leader_commit: int = 0, round: int = 0
) -> AppendEntries:
    """Return a message. `prev` is the index@term of the previous entry."""
    index, _, prev_term = prev.partition("@")
    slice_ = LogSlice(int(index) + 1, entry_runs(entries, int(index) + 1))
    return AppendEntries(term, int(index), int(prev_term), leader_commit, round, slice_)


def show_message(message: Message) -> str:
    """Return a message as one line, without checksums, `unapplied`, and fields that are zero or false."""
    words = [type(message).__name__]
    for name in message.__slots__:
        if name.endswith("checksum") or name == "unapplied":
            continue
        value = getattr(message, name)
        if isinstance(value, LogSlice):
            value = " ".join(f"{run.term}:{command.decode() or '-'}" for run in value.runs for command in run.commands)
            if value:
                words.append(f"entries=[{value}]")
        elif value is True:
            words.append(name)
        elif isinstance(value, Refusal):
            words.append(f"({show_refusal(value)})")
        elif value:
            words.append(f"{name}={value}")
    return " ".join(words)


def show_refusal(refusal: Refusal) -> str:
    """Return `leader 2`, `voted 2`, `log 7@3` or `no vote`."""
    log = f"{refusal.last_log_index}@{refusal.last_log_term}" if refusal.last_log_index else ""
    return f"{refusal.reason.name.lower().replace('_', ' ')} {refusal.server_id}{log}".strip()


def flush(server: Raft, *, persist: bool = True) -> list[tuple[str, Message]]:
    """Carry out what `ready` asks for, and return the messages in order. Without `persist`, no write finishes."""
    messages: list[tuple[str, Message]] = []
    while True:
        ready = server.ready()
        messages += ready.messages
        apply(server, ready)
        if ready.persist is None:
            return messages
        if not persist:
            return messages
        server.persisted()


def apply(server: Raft, ready: Ready) -> None:
    if ready.apply_index > server.applied_index:
        server.applied(ready.apply_index)


def sent(server: Raft, *, persist: bool = True) -> list[str]:
    """Return what `server` sends now, as lines with `receiver< message`."""
    return [f"{receiver}< {show_message(message)}" for receiver, message in flush(server, persist=persist)]


def tick(server: Raft, count: int = 1) -> None:
    for _ in range(count):
        server.tick()


def propose(leader: Raft, commands: list[bytes]) -> int:
    """Reserve room and append, as `txraft.node` does."""
    leader.leader().reserve(sum(map(len, commands)), len(commands))
    return leader.leader().propose(commands)


def make_leader(server_id: str = "1", *, log: str = "", voters: str = "1,2,3", term: int = 1, **more: object) -> Raft:
    """Return a leader of term `term + 1` with its no-op on disk. Its peers have only voted."""
    server = make_server(server_id, log=log, voters=voters, term=term, **more)  # type: ignore[arg-type]
    tick(server, SETTINGS.max_election_ticks)
    others = [voter for voter in voters.split(",") if voter != server_id]
    for other in others:
        if server.role.name == "pre-candidate":
            server.step(other, PreVoteResponse(server.term + 1, server.pre_vote_round, granted=True))
    flush(server)
    for other in others:
        if server.role.name == "candidate":
            server.step(other, RequestVoteResponse(server.term, granted=True))
    assert server.role.name == "leader", server.role.name
    flush(server)
    return server


def show_progress(server: Raft) -> str:
    """Return a leader's peers as `2:match/next`, with `!` in PROBE and `*` in SNAPSHOT."""
    marks = {ReplicationState.PROBE: "!", ReplicationState.REPLICATE: "", ReplicationState.SNAPSHOT: "*"}
    return " ".join(
        f"{server_id}:{p.match_index}/{p.next_index}{marks[p.state]}"
        for server_id, p in sorted(server.leader().progress.items())
    )


def answer(leader: Raft, sender: str, match_index: int, *, round: int | None = None) -> None:
    """Let a peer acknowledge all entries up to `match_index`. By default, it answers the first request that it got."""
    if round is None:
        round = leader.leader().progress[sender].first_round if sender in leader.leader().progress else 0
    leader.step(sender, AppendEntriesResponse(leader.term, round, match_index))


def make_candidate(**more: object) -> Raft:
    server = make_server(**more)  # type: ignore[arg-type]
    tick(server, SETTINGS.max_election_ticks)
    assert server.role.name == "pre-candidate"
    flush(server)
    server.step("2", PreVoteResponse(server.term + 1, server.pre_vote_round, granted=True))
    assert server.role.name == "candidate"
    return server
