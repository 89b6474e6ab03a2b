"""
`raftctl recover`: make a new cluster from one server's data.

Operators need this after a majority of the voters is permanently lost, or after the state machine has stopped every
server.

The server must be stopped. It becomes a new cluster with the data on its disk: recovery appends a membership entry in a
new term, and gives the cluster a new id, so that the old members are refused from then on. Nothing is changed until the
user has typed the cluster's name.

If the state machine raises an exception at an entry, all servers stop at that entry on every start. `--skip-failing`
replaces such an entry with a no-op. The other servers still have the original entry, and replicas must not differ.
Since the new cluster refuses those servers, each of them has to start over with the recovered server's data.
"""

from __future__ import annotations

import argparse
import functools
import os
import re
import secrets
import sys
import textwrap
from collections.abc import Iterator, Mapping, Sequence

import attrs

from txraft.admin.cli.failing import NAMED_PATIENCE_S, CannotRecover, Fault, failing_entries, wait, without
from txraft.admin.cli.mistakes import checking_usage
from txraft.admin.cli.owners import files_of_server
from txraft.config.disk import make_store, refuse_hidden_data
from txraft.config.embedded import machine_overrides
from txraft.config.keys import Config
from txraft.config.plugins import find_state_machine, id_of
from txraft.config.reading import load_config
from txraft.config.sources import default_file
from txraft.config_values import build_with
from txraft.core.cluster_id import next_epoch, recoveries
from txraft.core.log import EntryKind, EntryRun
from txraft.core.membership import NOBODY, Membership, MembershipHistory
from txraft.core.messages import HardState
from txraft.deploy.replay import checksums
from txraft.deploy.replay.checksum_file import ChecksumFile
from txraft.deploy.replay.initial_state import InitialState
from txraft.interfaces import IStateMachine, IStateMachinePlugin
from txraft.net.addresses import format_address, parse_address
from txraft.node.diagnosis.log_lines import sentence
from txraft.node.machine.state import State
from txraft.seams import Identity, Recovered
from txraft.storage import bar
from txraft.storage.store import LogStore
from txraft.storage.writer import InlineWriter


def _new_machine(plugin: IStateMachinePlugin, config: Config) -> IStateMachine:
    """Build a machine for a replay. Old data in a plugin's own files could make a correct entry fail."""
    machine: IStateMachine = build_with(plugin, config.machine_options)
    InitialState.read(config.data_dir).reset(State(machine))
    return machine


# -- the command line


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Last resort: turn one stopped server into a new cluster, with the data on its disk. Use it only if a majority "
        "of the voters is lost for good, or if the state machine stops every server. Writes that were committed "
        "without this server are lost. The command first shows the data and the risks, and changes nothing until you "
        "type the cluster's name."
    )
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="raft.conf of the stopped server (default: the one that `twistd raftcore` would read here)",
    )
    parser.add_argument(
        "--members",
        default="",
        metavar="A,B,...",
        help="members of the new cluster, host[:rpc_port],... including this server. The others must be new servers "
        "with empty data directories. This server adds them if all are running when it starts; otherwise, add them "
        "with `raftctl add` (default: this server alone)",
    )
    parser.add_argument(
        "--skip-failing",
        nargs="*",
        type=_entry_range,
        metavar="ENTRY",
        help="find the entries at which the state machine raises an exception, hangs or crashes, and replace them by "
        "no-ops. If the servers' log names an entry that hangs, add its number. That entry is then skipped if it "
        f"runs for {NAMED_PATIENCE_S:g} s, and the other entries have no time limit",
    )


def _entry_range(text: str) -> range:
    match = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?,?", text)
    if match is None or not 0 < int(match[1]) <= int(match[2] or match[1]):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not an entry number; use the number in the server's log, such as 17 or 17-20"
        )
    return range(int(match[1]), int(match[2] or match[1]) + 1)


def run(options: argparse.Namespace) -> int:
    """Run `raftctl recover`. Return the exit status, which is 2 for an invalid command line or raft.conf."""
    find, path = functools.cache(find_state_machine), options.config or default_file()
    with checking_usage():
        # Only `--skip-failing` needs the class of an embedded server, which may be hard to import.
        embedded = machine_overrides(path)
        if embedded and options.skip_failing is None:
            config = load_config(path, (), lambda wanted: None)
        else:
            config = load_config(path, embedded, lambda wanted: str(find(wanted).name))
        refuse_hidden_data(config)
        texts = filter(None, map(str.strip, options.members.split(",")))
        members = [format_address(*parse_address(text, config.rpc_port)) for text in texts]
    return _recover(config, members, find(config.state_machine), options.skip_failing)


def _recover(config: Config, members: list[str], plugin: IStateMachinePlugin, named: list[range] | None) -> int:
    """
    Plan the recovery, show the plan, and execute it once the user confirms. Return the exit status.

    :param named: the entry ranges given after `--skip-failing`; None without that option.
    """
    # An embedded server's raft.conf doesn't have to name its state machine.
    machine = id_of(plugin) if named is not None or "state_machine" in config.places else ""
    files = files_of_server(config.data_dir, config.core_map_file)
    store = make_store(config, InlineWriter(), InlineWriter(), machine, files)
    recovered = store.open(must_exist=True)
    try:
        try:
            remains = disk_state_of(recovered)
        except ValueError as error:
            raise CannotRecover(f"{config.data_dir}: {error}") from error
        plan = plan_recovery(remains, members, secrets.randbits(32))
        if named is not None:
            tell = functools.partial(print, flush=True)
            build = functools.partial(_new_machine, plugin, config)
            tell("Applying the log to the state machine, to find the entries at which it fails...")
            records = [checksums.decode(ChecksumFile(config.data_dir).read(slot)) for slot in (0, 1)]
            failures = failing_entries(recovered, store.snapshots, build, named, tell, [*filter(None, records)])
            if not failures:
                raise CannotRecover("the state machine can apply every entry on this disk; nothing was changed")
            plan = attrs.evolve(plan, failures=failures, replaced=without(recovered.runs, failures))
        # A server that has bootstrapped a second cluster is already alone, but needs a new cluster id before it can
        # start again.
        elif plan.is_done and not os.path.exists(os.path.join(config.data_dir, bar.NAME)):
            voters = ", ".join(plan.membership.wanted_voters)
            print(f"Nothing to do: this is already a cluster with the voters {voters}. Start the server.")
            return 0
        print("\n".join(_plan_report(plan, config)))
        if not _is_confirmed(config.cluster_name):
            raise CannotRecover("not confirmed; nothing was changed")
        carry_out(plan, store)
    finally:
        store.close()
    print("\n".join(_next_steps(plan)))
    return 0


def _is_confirmed(name: str) -> bool:
    print(f"Type the cluster's name, {name}, to continue: ", end="", flush=True)
    try:
        typed = sys.stdin.readline()
    except KeyboardInterrupt:
        print()
        return False
    if not sys.stdin.isatty():
        print()
    return typed.strip() == name


def _plan_report(plan: RecoveryPlan, config: Config) -> Iterator[str]:
    """Yield the report that the user sees before confirming: the existing data, the new cluster, and the risks."""
    remains, entry = plan.remains, plan.entry
    server_id, last_index = remains.identity.server_id, remains.last_index
    yield f"{config.data_dir} has the data of server {server_id}, cluster {config.cluster_name}:"
    yield f"  cluster id: {remains.identity.cluster_id}"
    yield f"  term {remains.hard_state.term}, last entry {last_index} of term {remains.last_term}"
    yield f"  members (entry {remains.membership_index}): {sentence(remains.membership)}"
    yield f"  {_committed(remains)}"
    yield ""
    yield f"Recovery turns it into a new cluster: {sentence(plan.membership)}."
    yield f"  new cluster id: {plan.membership.cluster_id}"
    yield f"  new entry {entry.first_index} of term {entry.term} with these members"
    for index, fault in plan.failures.items():
        yield f"  entry {index} becomes a no-op. The state machine fails there: {fault.why}"
    yield ""
    yield "Risks:"
    for risk in _risks(remains, plan.failures):
        yield textwrap.fill(risk, 100, initial_indent="- ", subsequent_indent="  ", break_on_hyphens=False)
    yield ""


def _risks(remains: DiskState, failures: Mapping[int, Fault]) -> Iterator[str]:
    server_id, last_index = remains.identity.server_id, remains.last_index
    if slow := [str(index) for index, fault in failures.items() if fault.has_timed_out]:
        yield (
            f"If entry {' or '.join(slow)} is only slow, its client may have got an answer, and that write is lost. "
            'Don\'t continue if the log of any server says that this entry "took" some seconds.'
        )
    yield (
        f"Writes that the other servers committed after entry {last_index} are lost, although clients got an "
        "acknowledgement. If several servers are left, recover the one whose last entry has the highest term. If the "
        f"terms are equal, take the highest index. This server has term {remains.last_term} and index {last_index}."
    )
    if remains.committed_index < last_index:
        unknown = range(remains.committed_index + 1, last_index + 1)
        skipped = [str(index) for index in failures if index in unknown]
        if len(skipped) < len(unknown):
            but = f", except for {' and '.join(skipped)}," if skipped else ""
            yield (
                f"{_entries(unknown[0], last_index)}{but} will be committed, even if clients were told that these "
                "writes failed."
            )
    if not remains.membership.is_voter(server_id):
        yield f"{server_id} is not a voter, so it may be far behind the others."
    yield "Old members that still run may serve clients without this server. Stop them first, permanently."
    yield (
        "The new cluster refuses the old members. To use such a server again, empty its data directory, "
        "start it, and add it."
    )


def _committed(remains: DiskState) -> str:
    index, last_index = remains.committed_index, remains.last_index
    known = f"known to be committed: {f'up to entry {index}' if index else 'nothing'}"
    return known if index == last_index else f"{known}; unknown: {_entries(index + 1, last_index).lower()}"


def _entries(first: int, last: int) -> str:
    return f"Entry {first}" if first == last else f"Entries {first} to {last}"


def _next_steps(plan: RecoveryPlan) -> Iterator[str]:
    server_id = plan.remains.identity.server_id
    yield f"Done: {server_id} is a new cluster, {plan.membership.cluster_id}. Start it."
    others = [other for other in plan.membership.next_voters if other != server_id]
    if others:
        # The leader waits only a few seconds for new servers, because waiting blocks all other membership changes.
        yield (f"Then start the other members, with empty data directories, and run `raftctl add {' '.join(others)}`.")
    else:
        yield "Then add servers with empty data directories: `raftctl add`."


# -- what is on the disk, and what recovery writes


@attrs.frozen
class DiskState:
    """
    A summary of the Raft state on a stopped server's disk.

    Everything up to `committed_index` is certainly committed; later entries may be, too. There are three sources of
    evidence. The server records its commit index with each write, so that record lags by one write. A snapshot contains
    only committed entries. And a second membership entry proves that the change before it was committed.
    """

    identity: Identity
    hard_state: HardState
    last_index: int
    last_term: int
    last_time_ms: int
    membership: Membership
    membership_index: int
    committed_index: int


def disk_state_of(recovered: Recovered) -> DiskState:
    """
    Summarize the Raft state in `recovered`, the data that was read from a server's disk.

    :raises ValueError: a membership entry can't be decoded.
    """
    history, first_index = MembershipHistory(), 1
    meta = recovered.snapshot.meta if recovered.snapshot is not None else None
    last_index = meta.last_index if meta is not None else 0
    committed_index = max(last_index, recovered.commit_index)
    last_term, last_time_ms = (meta.last_term, meta.time_ms) if meta is not None else (0, 0)
    if meta is not None and meta.membership_index:
        history.append(meta.membership_index, Membership.decode(meta.membership))
        first_index = meta.membership_index + 1
    for run in recovered.runs:
        if run.last_index >= last_index:
            last_index, last_term, last_time_ms = run.last_index, run.term, run.time_ms
        for index, data in enumerate(run.commands, run.first_index):
            if run.kind is EntryKind.CONFIGURATION and index >= first_index:
                before, before_index = history.current, history.current_index
                history.append(index, Membership.decode(data))
                if before.is_changing and before.roles != history.current.roles:
                    committed_index = max(committed_index, before_index)
    return DiskState(
        recovered.identity,
        recovered.hard_state,
        last_index,
        last_term,
        last_time_ms,
        history.current,
        history.current_index,
        min(committed_index, last_index),
    )


@attrs.frozen
class RecoveryPlan:
    """
    What recovery will write: `entry` at the end of the log, `hard_state`, and the cluster id of `membership`.

    :ivar failures: the reason for each entry at which the state machine fails, by index. These entries become no-ops.
    :ivar replaced: the rewritten log from the first failing entry onwards, including the no-ops.
    """

    remains: DiskState
    membership: Membership
    entry: EntryRun
    hard_state: HardState
    failures: Mapping[int, Fault] = attrs.field(factory=dict)
    replaced: Sequence[EntryRun] = ()

    @property
    def is_done(self) -> bool:
        """
        Whether the recovery is already complete, so nothing needs to be written: this server is the only voter, and its
        membership already lists the requested voters to be added.
        """
        old, me = self.remains.membership, self.remains.identity
        is_alone = old.halves == ((me.server_id,),)
        is_cut_short = recoveries(me.cluster_id) < recoveries(old.cluster_id)
        is_wanted = old.wanted_voters == self.membership.wanted_voters
        return is_wanted and not is_cut_short and is_alone


def plan_recovery(remains: DiskState, voters: Sequence[str], random_bits: int) -> RecoveryPlan:
    """
    Return the plan for turning this server into a new cluster.

    The server first leads alone, and then adds the other `voters`, if there are any. That way, no new server votes
    before it has all the data.

    :param random_bits: 32 random bits, so that no other recovery chooses the same cluster id.
    :raises CannotRecover: this server was never a member of a cluster, or isn't one of `voters`.
    """
    identity, old = remains.identity, remains.membership
    if old == NOBODY:
        raise CannotRecover(f"{identity.server_id} has never been a member of a cluster, so it has no data to recover")
    wanted = tuple(sorted({*voters})) or (identity.server_id,)
    if identity.server_id not in wanted:
        raise CannotRecover(
            f"--members names {', '.join(wanted)}, but not this server; add {identity.server_id}, which has the data"
        )
    new = Membership(
        next_epoch(max(identity.cluster_id, old.cluster_id, key=recoveries), random_bits),
        (identity.server_id,),
        next_voters=wanted if len(wanted) > 1 else (),
        incarnations=((identity.server_id, identity.incarnation),),
        addresses=tuple((server_id, address) for server_id, address in old.addresses if server_id in wanted),
    )
    term = max(remains.hard_state.term, remains.last_term) + 1
    kind = EntryKind.CONFIGURATION
    entry = EntryRun(remains.last_index + 1, term, kind, remains.last_time_ms, [new.encode()])
    return RecoveryPlan(remains, new, entry, HardState(term, identity.server_id))


def carry_out(plan: RecoveryPlan, store: LogStore) -> None:
    """
    Write the plan to `store`, which must be open and have an inline writer.

    Writing the membership entry is the commit point. After a crash before that write, the server is unchanged apart
    from a higher term. After a crash following it, the server is the new cluster, and records the new cluster id when
    it starts.

    :raises StorageError: the disk failed. The old data is still there.
    """
    wait(store.write(plan.hard_state, []))
    # One record, so that a crash leaves either the old entries or the new ones.
    wait(store.write(None, [*plan.replaced, plan.entry]))
    wait(store.join(plan.membership.cluster_id))
    wait(store.bar(""))
