"""
All combinations of role × message × outcome, and why some are impossible.

A message counts for the role that handled it. A message with a higher term first makes any server a follower. This
counts as an outcome of the old role, and the answer to the request then counts as a follower's.
"""

from __future__ import annotations

from collections.abc import Iterator

import attrs

from tests.rig.coverage.step import ProgressBefore, Step
from txraft.core.follower import Follower
from txraft.core.messages import (
    AppendEntries,
    AppendEntriesResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from txraft.core.progress import ReplicationState

ROLES = ("follower", "pre-candidate", "candidate", "leader")

_COUNTED = ("counted", "repeated", "won", "lost")
_LEADER_IS_ALIVE = "refused: a leader is alive"
_IGNORED = "ignored: a leader is alive"
_TOLD = "term raised: the leader that is alive has told it to"
_LOG_IS_BEHIND = "refused: its log is behind"
_NO_PROMISE = "refused: the vote would not come"

OUTCOMES = {
    "PreVote": ("granted", "refused: its term is not new", _LEADER_IS_ALIVE, _LOG_IS_BEHIND, _NO_PROMISE),
    "PreVoteResponse": ("term raised", "ignored", "of another round", *_COUNTED),
    "RequestVote": (
        "outdated",
        _IGNORED,
        "term raised",
        _TOLD,
        "granted",
        "granted again",
        "refused: the vote is given",
        "refused: the term has a leader",
        _LOG_IS_BEHIND,
    ),
    "RequestVoteResponse": ("outdated", _IGNORED, "term raised", "ignored", *_COUNTED),
    "AppendEntries": (
        "outdated",
        _IGNORED,
        "term raised",
        "from the one elected",
        "refused: a gap",
        "refused: another term there",
        "appended",
        "replaced",
        "had it already",
        "heartbeat",
    ),
    "AppendEntriesResponse": (
        "outdated",
        _IGNORED,
        "term raised",
        "ignored",
        "backed up",
        "old refusal",
        "committed",
        "matched",
        "confirmed a round",
        "nothing new",
    ),
    "TimeoutNow": ("outdated", _IGNORED, "ignored", "stands"),
}
"""All possible outcomes, by message."""

_OF_A_FOLLOWER, _OF_A_LEADER = OUTCOMES["AppendEntries"][4:], OUTCOMES["AppendEntriesResponse"][4:]
_NOT_ASKED = "the server hasn't asked for such a vote"
_LEADS = "a leader counts as a live leader, and its log is up to date"
_OWN_VOTE = "the server has voted for itself in this term, which is checked first"
_ONE_LEADER = "a term has one leader"
_NO_LEADER = "the server knows no leader"
_FOLLOWS = "the server becomes a follower before it checks the log"
_LED_BY_NOBODY = "the server hasn't sent any entries in this term"
_HAS_ANSWERED = "only a follower of the term's leader gets this message"

IMPOSSIBLE: dict[tuple[str, str], dict[str, tuple[str, ...]]] = {
    ("follower", "PreVoteResponse"): {_NOT_ASKED: ("of another round", *_COUNTED)},
    ("follower", "RequestVoteResponse"): {_NOT_ASKED: _COUNTED},
    ("follower", "AppendEntries"): {"the server is already a follower": ("from the one elected",)},
    ("follower", "AppendEntriesResponse"): {_LED_BY_NOBODY: _OF_A_LEADER},
    ("pre-candidate", "PreVote"): {_NO_LEADER: (_LEADER_IS_ALIVE,)},
    ("pre-candidate", "PreVoteResponse"): {"the server is waiting for these answers": ("ignored",)},
    ("pre-candidate", "RequestVote"): {_NO_LEADER: (_IGNORED, _TOLD, "refused: the term has a leader")},
    ("pre-candidate", "RequestVoteResponse"): {_NO_LEADER: (_IGNORED,), _NOT_ASKED: _COUNTED},
    ("pre-candidate", "AppendEntries"): {_NO_LEADER: (_IGNORED,), _FOLLOWS: _OF_A_FOLLOWER},
    ("pre-candidate", "AppendEntriesResponse"): {_NO_LEADER: (_IGNORED,), _LED_BY_NOBODY: _OF_A_LEADER},
    ("candidate", "PreVote"): {_NO_LEADER: (_LEADER_IS_ALIVE,)},
    ("candidate", "PreVoteResponse"): {_NOT_ASKED: ("of another round", *_COUNTED)},
    ("candidate", "RequestVote"): {
        _NO_LEADER: (_IGNORED, _TOLD, "refused: the term has a leader"),
        _OWN_VOTE: ("granted", "granted again", _LOG_IS_BEHIND),
    },
    ("candidate", "RequestVoteResponse"): {
        _NO_LEADER: (_IGNORED,),
        "the server is waiting for these answers": ("ignored",),
    },
    ("candidate", "AppendEntries"): {_NO_LEADER: (_IGNORED,), _FOLLOWS: _OF_A_FOLLOWER},
    ("candidate", "AppendEntriesResponse"): {_NO_LEADER: (_IGNORED,), _LED_BY_NOBODY: _OF_A_LEADER},
    ("leader", "PreVote"): {_LEADS: ("granted", _LOG_IS_BEHIND, _NO_PROMISE)},
    ("leader", "PreVoteResponse"): {_NOT_ASKED: ("of another round", *_COUNTED)},
    ("leader", "RequestVote"): {
        _LEADS: ("term raised",),
        _OWN_VOTE: ("granted", "granted again", "refused: the term has a leader", _LOG_IS_BEHIND),
    },
    ("leader", "RequestVoteResponse"): {_NOT_ASKED: _COUNTED},
    ("leader", "AppendEntries"): {_ONE_LEADER: OUTCOMES["AppendEntries"][3:]},
    ("pre-candidate", "TimeoutNow"): {_NO_LEADER: (_IGNORED,), "the server is already campaigning": ("stands",)},
    ("candidate", "TimeoutNow"): {_NO_LEADER: (_IGNORED,), _HAS_ANSWERED: ("ignored", "stands")},
    ("leader", "TimeoutNow"): {_HAS_ANSWERED: ("ignored", "stands")},
}
"""Impossible outcomes, by role and message, and then by reason."""


@attrs.frozen
class Cell:
    """One combination of role, message and outcome."""

    role: str
    message: str
    outcome: str

    def __str__(self) -> str:
        return f"{self.role} {self.message}: {self.outcome}"


def _cells() -> Iterator[Cell]:
    for role in ROLES:
        for message, outcomes in OUTCOMES.items():
            impossible = {name for names in IMPOSSIBLE.get((role, message), {}).values() for name in names}
            yield from (Cell(role, message, outcome) for outcome in outcomes if outcome not in impossible)


CELLS = tuple(_cells())

_BY_NAMES = {(cell.role, cell.message, cell.outcome): str(cell) for cell in CELLS}


def cells_of(step: Step) -> list[str]:
    """
    Return the names of the cells for a handled message: one, or two if it made the server a follower.

    There is none if a candidate ignores a stranger. That is rare, and has unit tests.

    :raises KeyError: the combination is listed as impossible.
    """
    message = type(step.message).__name__
    if step.has_raised_term:
        is_told = isinstance(step.message, RequestVote) and step.message.told_by_leader and step.heard_leader
        names = [_BY_NAMES[step.role.name, message, _TOLD if is_told else "term raised"]]
        if message in ("RequestVote", "AppendEntries"):
            names.append(_BY_NAMES["follower", message, _of_handled(step)])
        return names
    outcome = _outcome(step, message)
    if outcome == _IGNORED and step.role.name in ("pre-candidate", "candidate"):
        return []
    return [_BY_NAMES[step.role.name, message, outcome]]


def _outcome(step: Step, message: str) -> str:
    is_vote_ahead = message.startswith("PreVote")
    if step.message.term < step.term and not is_vote_ahead:
        # A deposed leader must learn of the new term. Raft paper, Figure 2, AppendEntries receiver, step 1.
        is_told = message != "AppendEntries" or bool(step.answers)
        return "outdated" if is_told else "outdated, and not told"
    if step.message.term > step.term and not is_vote_ahead:
        return _IGNORED
    if message == "AppendEntries" and step.raft.leader_id is None:
        return _IGNORED
    return _of_handled(step)


def _of_handled(step: Step) -> str:
    """Return the outcome of a message that wasn't dropped because of its term."""
    match message := step.message:
        case PreVote():
            return _of_pre_vote(step, message)
        case PreVoteResponse() if step.role.name == "pre-candidate":
            return _of_vote(step) if message.round == step.raft.pre_vote_round else "of another round"
        case RequestVote():
            return _of_request_vote(step, message)
        case RequestVoteResponse() if step.role.name == "candidate":
            return _of_vote(step)
        case AppendEntries():
            return _of_append_entries(step, message)
        case AppendEntriesResponse() if step.progress is not None:
            return _of_append_entries_response(step, message, step.progress)
        case TimeoutNow() if step.raft.role is not step.role:
            return "stands" if step.leader_id == step.sender else "campaigns although its leader did not ask"
        case _:
            return "ignored"


def _of_pre_vote(step: Step, message: PreVote) -> str:
    if any(isinstance(answer, PreVoteResponse) and answer.granted for answer in step.answers):
        return "granted"
    if message.term <= step.term:
        return "refused: its term is not new"
    if step.heard_leader:
        return _LEADER_IS_ALIVE
    outcome = _of_refused_log(step, message)
    could_vote = not step.raft.is_disk_stalled and step.raft.believes(step.sender)
    return outcome if outcome == _LOG_IS_BEHIND or could_vote else _NO_PROMISE


def _of_refused_log(step: Step, message: PreVote | RequestVote) -> str:
    """
    Return the outcome of a vote refused because of the log, the only remaining reason.

    The voter's membership doesn't matter, because it may lack the newest entries. Raft paper, Figure 2, RequestVote
    receiver; thesis §4.1.
    """
    is_behind = (message.last_log_term, message.last_log_index) < (step.last_term, step.last_index)
    # A new disk doesn't know the votes of the old one. Either its own log or the candidate's shows that it is new.
    has_new_disk = not step.raft.has_vote or message.voter_incarnation not in (0, step.raft.incarnation)
    return _LOG_IS_BEHIND if is_behind or has_new_disk else "refused without a reason"


def _of_vote(step: Step) -> str:
    if step.raft.role is not step.role:
        return "lost" if isinstance(step.raft.role, Follower) else "won"
    return "repeated" if step.has_voted else "counted"


def _of_request_vote(step: Step, message: RequestVote) -> str:
    voted_for, leader_id = (None, None) if step.has_raised_term else (step.voted_for, step.leader_id)
    if any(isinstance(answer, RequestVoteResponse) and answer.granted for answer in step.answers):
        return "granted again" if voted_for == step.sender else "granted"
    if voted_for not in (None, step.sender):
        return "refused: the vote is given"
    if voted_for is None and leader_id is not None:
        return "refused: the term has a leader"
    return _of_refused_log(step, message)


def _of_append_entries(step: Step, message: AppendEntries) -> str:
    log = step.raft.log
    if step.role.name != "follower" and not step.has_raised_term:
        return "from the one elected"
    if step.has_refused:
        return "refused: a gap" if message.prev_log_index > step.last_index else "refused: another term there"
    # If the old last entry is still there, all entries before it are, too.
    if log.term(step.last_index) != step.last_term:
        return "replaced"
    if log.last_index > step.last_index:
        return "appended"
    return "had it already" if message.entries else "heartbeat"


def _of_append_entries_response(step: Step, message: AppendEntriesResponse, before: ProgressBefore) -> str:
    now = before.now
    if message.refused:
        has_begun_probing = now.state is ReplicationState.PROBE and not before.is_probing
        return "backed up" if has_begun_probing or now.next_index < before.next_index else "old refusal"
    if step.raft.commit_index > step.commit_index:
        return "committed"
    if now.match_index > before.match_index:
        return "matched"
    return "confirmed a round" if now.confirmed_round > before.confirmed_round else "nothing new"
