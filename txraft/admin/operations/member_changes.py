"""
Executes an operator's membership change or leadership transfer, and explains its effects and risks.

A moved server keeps its old address as its id. The membership forgets the new address when that server is removed, and
never learns it if the operator doesn't run `raftctl move`. So adding a server first looks for such addresses.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Container, Iterable, Mapping

import attrs
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater

from txraft.admin import answers
from txraft.admin.problems import NoLeaderToMove
from txraft.core.change import Change
from txraft.core.leader import Leader
from txraft.core.membership import Membership
from txraft.core.raft import Raft
from txraft.errors import ChangeFailed, ChangeRefused, NotLeader, OutcomeUnknown, Refusal, Stopped
from txraft.formats.sentences import LINKED, OTHER_RECEIVER
from txraft.monitoring.health import Health
from txraft.monitoring.verdict import servers_out
from txraft.net.probing import REACHABLE
from txraft.node import MemberStatus, NodeStatus, RaftNode
from txraft.node.link_texts import read_link_status
from txraft.node.members.dry_run import ChangePlan, Constitution, already_so, constitution
from txraft.node.members.membership import IF_MOVED
from txraft.seams import LinkState

Probe = Callable[[str, str], Deferred[str]]
"""Takes a server id and an address, and fires with "reachable" if that server answers there, or with the reason."""

REDIAL_S = 1.5
"""How long to wait to be sure that this server has tried to reconnect to a disconnected peer."""


def read_change(
    node: RaftNode,
    server_id_of: Callable[[str], str],
    add: Iterable[str] = (),
    remove: Iterable[str] = (),
    learners: Iterable[str] = (),
    replace: Mapping[str, str] | None = None,
    move: Mapping[str, str] | None = None,
) -> Change:
    """Convert the arguments of `Operations.change`. `server_id_of` converts what an operator has typed for a server."""
    voters, removed, learning = ([server_id_of(text) for text in texts] for texts in (add, remove, learners))
    for old_text, new_text in (replace or {}).items():
        old, new = server_id_of(old_text), server_id_of(new_text)
        (learning if _role_of_replacement(node, old, new) == "learner" else voters).append(new)
        removed.append(old)
    moved = {server_id_of(server): server_id_of(address) for server, address in (move or {}).items()}
    return Change(tuple(voters), tuple(learning), tuple(removed), moved)


def _role_of_replacement(node: RaftNode, old: str, new: str) -> str:
    """
    Return the role, "voter" or "learner", that `new` gets when it replaces `old`.

    A server that isn't the leader just returns "voter", since it will refuse the change anyway.
    """
    raft = node.raft
    if raft is None or not isinstance(raft.role, Leader):
        return "voter"
    membership = raft.membership
    if old not in membership.members and new not in membership.members:
        raise ChangeRefused(f"{old} is not a member of this cluster, so it cannot be replaced")
    place = old if old in membership.members else new
    return "learner" if place in membership.wanted_learners else "voter"


async def make(
    node: RaftNode, change: Change, health: Health, probe: Probe, moved_to: str, dry_run: bool
) -> answers.Changed | answers.Plan:
    """Make a membership change, or only plan it. See `Operations.change` and `Operations.moved_to`."""
    moved: dict[str, str] = {}
    if (added := (*change.voters, *change.learners)) and (raft := node.raft) and isinstance(raft.role, Leader):
        former = await _former_addresses(raft, added, probe)
        change = dataclasses.replace(change, addresses={**former, **change.addresses})
        moved = await _own_move(raft, moved_to, probe)
    try:
        plan: ChangePlan = await node.change_membership(change, dry_run=True)
    except NotLeader as error:
        if change.addresses and error.leader_id is None and node.status().members:
            raise NoLeaderToMove(None) from None
        raise
    absent = await _absent_among_added(node, change, plan.before)
    refusal = next((why for server_id, why in absent.items() if is_refused(node, server_id)), "")
    notes = [*plan.already_so, *(f"{why}." for why in absent.values() if why != refusal)]
    warnings = _auto_join_warnings(node, change, raft_of(node).membership.members)
    warnings += [f"{old} has moved, so this change also records its address, {new}." for old, new in moved.items()]
    if dry_run:
        plan = attrs.evolve(plan, refusal=plan.refusal or refusal, already_so=notes)
        return await _probe_new_servers(node, health, probe, plan, warnings)
    if refusal:
        raise ChangeRefused(refusal)
    # Probe the new servers first. One that refuses this server could never catch up, and its reason helps the
    # operator.
    for server_id, address in plan.unproven.items():
        found = await probe(server_id, address)
        if why := read_link_status(found).refusal:
            advice = IF_MOVED if OTHER_RECEIVER in why else ""
            raise ChangeRefused(f"{server_id} can't be added: {found}{advice}")
    single = node.rollout.keys_of_one_host
    await (_move_and_change(node, moved, change) if moved and not plan.refusal else node.change_membership(change))
    if single is not None:
        warnings += await node.rollout.warn_of_keys(single)
    return _changed(node, notes, warnings)


async def _move_and_change(node: RaftNode, moved: dict[str, str], change: Change) -> None:
    """Record this server's new address, and then make `change`. The address stays even if the change fails."""
    await node.change_membership(Change(addresses=moved))
    try:
        await node.change_membership(change)
    except OutcomeUnknown:
        raise
    except Refusal as error:
        # Most other kinds of refusal would claim that nothing was done.
        [(own_id, address)] = moved.items()
        raise ChangeFailed(f"{own_id} has recorded its new address, {address}, but added no server: {error}") from None


async def _former_addresses(raft: Raft, server_ids: Iterable[str], probe: Probe) -> dict[str, str]:
    """
    Return the addresses, by server id, of the former members that still answer where they had moved to.

    A server that answers at its id takes precedence. Only the memberships in the log are known, so compaction
    eventually drops a former address.
    """
    former = {server_id: address for each in raft.memberships.since(0) for server_id, address in each.addresses}
    absent = sorted(former.keys() & {*server_ids} - {*raft.membership.members})
    return {
        each: former[each]
        for each in absent
        if await probe(each, former[each]) == REACHABLE and await probe(each, each) != REACHABLE
    }


async def _own_move(raft: Raft, moved_to: str, probe: Probe) -> dict[str, str]:
    """
    Return `{server id: moved_to}` if this server is the only member, and has moved without `raftctl move`; else {}.

    Such a cluster works until it grows, because new servers send their responses to the old address. A server that
    still answers at its id, as through a forwarded port, hasn't moved.
    """
    own_id, membership = raft.server_id, raft.membership
    if not moved_to or membership.members != (own_id,) or membership.address(own_id) != own_id:
        return {}
    return {} if await probe(own_id, own_id) == REACHABLE else {own_id: moved_to}


async def _absent_among_added(node: RaftNode, change: Change, now: Constitution) -> dict[str, str]:
    """
    Return a message, by server id, for each server being added that already has the requested role but is
    disconnected.

    Adding such a server again doesn't repair it.
    """
    members = sorted(({*change.voters} & {*now.voters}) | ({*change.learners} & {*now.learners}))
    if unlinked(node, members):
        # Wait for a reconnect: the operator may have just started the server with an empty disk.
        await deferLater(node.inspector.clock, REDIAL_S)
    return {
        server_id: f"{server_id} is a member, but has no link to the leader ({link}). If its disk was wiped, first "
        f"run `remove {server_id}`, and then add it again"
        for server_id, link in unlinked(node, members).items()
    }


def _auto_join_warnings(node: RaftNode, change: Change, members: Container[str]) -> list[str]:
    """
    Return a warning if `auto_join` could bring back the servers that `change` removes, or else an empty list.

    `members` are the members before the change.
    """
    removed = [server_id for server_id in change.removed if server_id in members]
    if not (removed and node.settings.auto_join):
        return []
    return [
        "with auto_join=yes, a removed server that is wiped and started becomes a voter and an operator "
        f"again. To prevent that, list {' and '.join(removed)} in refused.txt in each member's tls_dir. Without a "
        "certificate per server, restart the members with auto_join=no instead."
    ]


def confirm(node: RaftNode, change: Change) -> answers.Changed:
    """Return the result of `make` for a change that is already committed, or else raise `ChangeRefused`."""
    raft = raft_of(node)
    committed = raft.memberships.at(raft.commit_index)
    asked = [*change.voters, *change.learners, *change.removed, *change.addresses]
    if committed.is_changing or len(already_so(committed, change)) < len(asked):
        raise ChangeRefused("the change is not complete")
    members = {server_id for each in raft.memberships.since(0) for server_id in each.members}
    return _changed(node, [], _auto_join_warnings(node, change, members))


def cancel(node: RaftNode) -> Deferred[answers.Changed]:
    """Cancel the change whose new servers are still catching up."""
    return node.cancel_catch_up().addCallback(lambda _: _changed(node, ["The change was cancelled."]))


def transfer(node: RaftNode, server_id: str) -> Deferred[answers.Changed]:
    """Make another voter the leader."""
    notes = [f"{server_id} is already the leader."] if node.status().leader_id == server_id else []
    notes += node.inspector.notes_on_transfer(server_id)
    return node.transfer_leadership(server_id).addCallback(lambda _: _changed(node, notes))


def bootstrap(node: RaftNode) -> Deferred[answers.Changed]:
    """Start a new cluster without the missing servers."""

    def done(first: Membership) -> answers.Changed:
        missing = ", ".join(sorted({*node.settings.bootstrap} - {*first.members}))
        left_out = [f"Left out: {missing}. Use `raftctl add` to add them later."] if missing else []
        return _changed(node, [f"Bootstrapped the new, empty cluster {first.cluster_id}.", *left_out])

    return node.bootstrap().addCallback(done)


def _changed(node: RaftNode, notes: list[str], warnings: Iterable[str] = ()) -> answers.Changed:
    status = node.status()
    members = members_in(node, status)
    return answers.Changed(leader_id=status.leader_id, members=members, notes=notes, warnings=[*warnings])


# -- dry runs


def _probe_new_servers(
    node: RaftNode, health: Health, probe: Probe, plan: ChangePlan, warnings: list[str]
) -> Deferred[answers.Plan]:
    def answer(found: list[str]) -> answers.Plan:
        # For a member that is moving, what counts is its new address, not the connection to its old one.
        details = {
            server_id: why if why == REACHABLE or address == server_id else f"at {address}: {why}"
            for (server_id, address), why in zip(plan.unproven.items(), found, strict=True)
        }
        unreachable = {server_id for server_id, detail in details.items() if detail != REACHABLE}
        absent = (_absent(node) - {*details}) | unreachable
        missing = [server_id for server_id in plan.after.voters if server_id in absent]
        out = servers_out(health.look().verdict.problems)
        before, after = _counting(node, plan.before, _absent(node) | out), _counting(node, plan.after, absent | out)
        return answers.Plan(
            before=before,
            after=after,
            servers=[
                answers.PlannedServer(server_id=server_id, is_reachable=server_id not in unreachable, detail=detail)
                for server_id, detail in details.items()
            ],
            refusal=plan.refusal or None,
            is_quorum_left=len(plan.after.voters) - len(missing) >= plan.after.quorum,
            notes=[*plan.already_so, *_notes(before, after, missing, out)],
            warnings=warnings,
        )

    return gatherResults([probe(*unproven) for unproven in plan.unproven.items()]).addCallback(answer)


def _counting(node: RaftNode, members: Constitution, failed: set[str]) -> Constitution:
    """Return `members` with `failures_survived` as the verdict counts it, which knows more than the node's plan."""
    counted = constitution(members.voters, members.learners, failed)
    survived, _ = node.inspector.outlook(counted.failures_survived)
    return attrs.evolve(counted, failures_survived=survived)


def _notes(before: Constitution, after: Constitution, missing: list[str], out: set[str]) -> list[str]:
    """Return notes about a planned change. `missing` are the future voters that don't answer, and `out` can't serve."""
    notes = []
    if after.failures_survived < before.failures_survived:
        notes.append(f"Warning: the cluster would survive {_failures(after)} instead of {before.failures_survived}.")
    if len(after.voters) % 2 == 0:
        notes.append(f"{len(after.voters)} voters survive no more failures than {len(after.voters) - 1}.")
    if len(after.voters) - len(missing) < after.quorum:
        notes.append(f"No quorum would be left: {', '.join(missing)} cannot be reached.")
    elif missing:
        notes.append(f"{', '.join(missing)} cannot be reached, and would count as failed.")
    # The numbers don't show this risk, because `failures_survived` stops at 0.
    if (unfit := sorted(out & {*after.voters})) and len({*after.voters} - {*missing, *unfit}) < after.quorum:
        notes.append(f"Warning: too few voters would be working, because {', '.join(unfit)} cannot serve.")
    return notes


def _failures(after: Constitution) -> str:
    return f"{after.failures_survived} failure{'' if after.failures_survived == 1 else 's'}"


# -- the members and their links


def members_in(node: RaftNode, status: NodeStatus) -> list[answers.Member]:
    """Return the members in `status`, extended with the API's `is_leader` and `is_silent` fields."""
    return [
        answers.Member(
            **attrs.asdict(member),
            is_leader=member.server_id == status.leader_id,
            is_silent=_is_silent(node, member),
        )
        for member in status.members
    ]


def _is_silent(node: RaftNode, member: MemberStatus) -> bool:
    """Return whether this server leads, and hasn't heard from the member for an election timeout."""
    role = node.raft.role if node.raft is not None else None
    return isinstance(role, Leader) and member.server_id in role.progress and role.is_silent(member.server_id)


def _absent(node: RaftNode) -> set[str]:
    """Return the members that aren't connected, or have been silent for an election timeout."""
    return {
        member.server_id for member in node.status().members if member.link not in LINKED or _is_silent(node, member)
    }


def unlinked(node: RaftNode, server_ids: Iterable[str]) -> dict[str, str]:
    """Return the link status of each of these servers that isn't connected to this one, by server id."""
    peers = (server_id for server_id in server_ids if server_id != node.settings.server_id)
    link_status = node.inspector.link_status
    return {server_id: link for server_id in peers if (link := link_status(server_id)) not in LINKED}


def is_refused(node: RaftNode, server_id: str) -> bool:
    """Return whether the link to this server is down because one side has refused the other."""
    return node.inspector.link(server_id).state is LinkState.REFUSED


def raft_of(node: RaftNode) -> Raft:
    """Return the node's core, or raise `Stopped` if the node hasn't started."""
    if node.raft is None:
        raise Stopped("this server is not running")
    return node.raft
