"""
The interfaces that your state machines and plugins implement. Those of the disk and the network are in `txraft.seams`
and can be imported from here, too.

Importing this module doesn't import Twisted's reactor. That matters because every Twisted command may load this module:
Twisted's plugin cache names these interfaces.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any

from twisted.plugin import IPlugin
from zope.interface import Attribute, Interface

from txraft.seams import CONNECTING as CONNECTING
from txraft.seams import REFUSED as REFUSED
from txraft.seams import Addresses as Addresses
from txraft.seams import Identity as Identity
from txraft.seams import ILogStore as ILogStore
from txraft.seams import IPartialSnapshot as IPartialSnapshot
from txraft.seams import ISnapshotArchive as ISnapshotArchive
from txraft.seams import ISnapshotReader as ISnapshotReader
from txraft.seams import ISnapshotStore as ISnapshotStore
from txraft.seams import ISnapshotTransfer as ISnapshotTransfer
from txraft.seams import ISnapshotWriter as ISnapshotWriter
from txraft.seams import ITransport as ITransport
from txraft.seams import Recovered as Recovered
from txraft.seams import Snapshot as Snapshot
from txraft.seams import StorageStatus as StorageStatus
from txraft.seams import Timing as Timing


class IStateMachine(Interface):
    """
    The replicated state of your program. Every server has one and gives it the same commands in the same order.

    The state and the results must be the same on every server. So `apply` may use only the state and its arguments: no
    clock, no random numbers, no files, and no iteration over a set.

    All methods run on the reactor's thread and must return quickly.
    """

    def apply(first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[object]:
        """
        Apply committed commands in order, and return one result for each.

        On the server where a command was proposed, the Deferred of `propose` fires with its result.

        :param first_index: the index of `commands[0]` in the log. The following commands have the following indexes.
        :param commands: at least one command, as it was proposed. Don't change the sequence.
        :param time_ms: when the leader appended the commands, in ms since 1970. It never decreases.
        :raises Exception: stops every server, because all of them run the same command. For an invalid command, return
            an error result instead. Clients see the exception's type, and the server logs its message too, so keep
            secrets out of it.
        """

    def query(request: bytes) -> object:
        """
        Return the answer to a read. Don't change the state.

        :raises Exception: fails this read only.
        """

    def snapshot() -> Sequence[bytes]:
        """
        Return the whole state as it is now, in chunks of any size. Later commands must not change the chunks.

        Return a list even for one chunk, as in `[data]`, and not a Deferred.
        """

    def restore(chunks: Sequence[bytes]) -> None:
        """
        Replace the whole state with a snapshot, which may come from another server.

        This call blocks the server. If it takes long, also implement `txraft.interfaces.IPreparedRestore`.

        :param chunks: the chunks that `snapshot` returned.
        :raises ValueError: the chunks aren't a valid snapshot. The state must be unchanged.
        """


class ITimedStateMachine(Interface):
    """
    Implement this in addition to `IStateMachine` if the machine needs timers, for example to expire leases.

    Timers use the cluster's elapsed time, in ms. It is the same on every server at the same entry, and is independent
    of any host's wall clock. It never runs ahead of real time. It pauses while all servers are down, and loses a few ms
    at each leader change. So a lease never expires early, but may expire a little late.

    The last time passed to the machine is part of its state. Include that time in the snapshot if `apply` uses it.
    """

    next_timer_ms = Attribute(
        "The elapsed time at which `advance` next has something to do; None: never. Must be quick to read, because the "
        "leader reads it at every tick. When that time comes, the leader appends an entry, even if no client sends a "
        "command."
    )

    def advance(index: int, time_ms: int, elapsed_ms: int) -> None:
        """
        Run all timers that are due at `elapsed_ms`, and set `next_timer_ms` to a later time or None.

        This is called before each entry at which the elapsed time has increased. That entry's commands are then passed
        to `apply`. So a lease renewal takes effect only if it is in the log before the first entry whose time has
        reached the lease's expiry.

        :param index: the index of that entry.
        :param time_ms: its wall-clock time, as for `apply`.
        :param elapsed_ms: its elapsed time, in ms since the cluster started counting; at least 1. Until the cluster
            starts counting, this method isn't called: treat the time as 0.
        :raises Exception: stops every server, as in `apply`.
        """


class ITimeOfDayMachine(ITimedStateMachine):
    """A machine that also has wall-clock timers. Unlike elapsed time, that clock runs while all servers are down."""

    next_time_ms = Attribute(
        "Like `next_timer_ms`, but the `time_ms` at which `advance` next has something to do; None: never."
    )


class IComparedMachine(Interface):
    """
    Implement this in addition to `IStateMachine` to have the running servers compare their states.

    See docs/plugin-digests.md.

    Typed machines and the key-value store provide it.
    """

    digest_method = Attribute(
        "A string that identifies the algorithm of `digest`, such as '1'. Change it whenever the same state gets a "
        "different digest. Servers with different strings aren't compared, so a deployment raises no false alarm."
    )

    def digest(progress: Callable[[int], None]) -> Mapping[str, bytes]:
        """
        Return a digest, of any length, for each named part of the state. A mismatch alarm names the parts that differ.

        Equal states must produce equal bytes in every process, including after `restore`. So sort the items of a set,
        and don't use `hash` or `pickle`. Don't change the state. This may be called in a forked child, like `snapshot`.

        :param progress: call it with the number of values that you are about to visit. If the number is large, it
            raises an exception, and the server calls `digest` again in a forked child. In the child, calling it signals
            that the child is still alive.
        :raises Exception: this server's state is treated as unchecked.
        """


class SnapshotWay(Enum):
    """How a snapshot is written to disk while the server keeps working."""

    FORK = "fork"
    """A forked copy of the process writes it. The state machine needs no code for this. The fork takes some ms."""
    INCREMENTAL = "incremental"
    """The server writes it in short slices of time, from what `ISnapshotImage.image` returns."""
    INLINE = "inline"
    """The server writes it in one blocking step. Use this only for a state that is always small."""


class ISnapshotImage(Interface):
    """
    Implement this in addition to `IStateMachine` to choose how snapshots are taken.

    Without it, the server forks. If it can't fork, it writes the snapshot inline.
    """

    snapshot_way = Attribute("The preferred `SnapshotWay`. If a fork fails, the server uses `INCREMENTAL`.")

    def image() -> Iterator[bytes]:
        """
        Return the current state in chunks, as `snapshot` does, but produce each chunk lazily.

        This method and each step of the iterator must return quickly. Later changes to the state must not affect the
        chunks. It may also be called in a forked child.
        """


class IStreamedSnapshot(Interface):
    """
    Implement this in addition to `IStateMachine` if `snapshot` is slow, and `ISnapshotImage` would have to copy the
    state.

    A forked child then reports progress after each chunk. A server that can't fork stops applying entries until it has
    all chunks, but keeps communicating with its peers.
    """

    def chunks() -> Iterator[bytes]:
        """
        Return the same chunks as `snapshot`, but produce them lazily. The state doesn't change during the iteration.
        """


class IPreparedRestore(Interface):
    """
    Implement this in addition to `IStateMachine` if `restore` would block the server for too long.

    The server then keeps working while it builds the new state incrementally. `restore` must still work, and produce
    the same state in a single call.
    """

    def restoring() -> IRestoring:
        """Start an incremental restore. If the server never calls `finish`, the current state must stay unchanged."""


class IRestoring(Interface):
    """A new state that is being built from a snapshot. Until `finish`, the state machine keeps its current state."""

    def add(chunk: bytes) -> None:
        """
        Add the snapshot's next chunk, exactly as the state machine produced it. This must return quickly.

        :raises ValueError: the chunk isn't part of a snapshot.
        """

    def finish() -> None:
        """
        Replace the state machine's whole state with the new one. This is called after the last `add`, and must return
        quickly.

        :raises ValueError: the chunks aren't a complete snapshot. The current state stays unchanged.
        """


class IStateMachinePlugin(IPlugin):
    """
    Creates state machines of one kind.

    Put an instance into a module in `twisted/plugins/`. There is one instance per process, and `build` creates a
    machine for each server. This interface extends Twisted's `IPlugin`, so you don't need to declare that one.

    A plugin may also have a `version`, such as `2`. Raise it when you change what commands do or what snapshots look
    like. The data directory and each snapshot record the plugin's name and version. A server refuses data that was
    written under a different name.

    The optional attribute `protected` controls whether, during a deployment, the old code keeps applying all commands
    until every server has the new code. That is the default for an `IComparedMachine`, and otherwise in most new
    clusters. True enables it in any cluster. With False, a rollout can leave the replicas permanently different. See
    docs/plugin-deployments.md#protected-plugins.

    The optional attribute `service_keys` is the set of keys that only `service` needs, such as `{"seats_token"}`.
    `build` doesn't get them, so changing them doesn't count as a deployment, and the server doesn't store their values.
    The service must not hand such a value to the machine. See docs/plugin-keys.md#keys-of-the-service.

    The optional method `command_to_text(command: bytes) -> str` returns the text form of a command, which `raftctl log`
    displays and searches. It must be quick, and may run in a forked child. If it raises an exception, the log shows the
    bytes.
    """

    name = Attribute("The value of `state_machine` in raft.conf. Use lower-case letters, digits and underscores.")
    description = Attribute("One line of text for `twistd raftcore --list-state-machines`.")

    def build(options: dict[str, str]) -> IStateMachine:
        """
        Return a new machine in its initial state.

        This must have no side effects, because `--check-config` calls it, too.

        :param options: the keys in raft.conf that start with the plugin's name and `_`, with their values. The keys
            keep this prefix. Those in `service_keys` are left out.
        :raises txraft.errors.ConfigError: an option is unknown or has a wrong value.
        """

    def service(node: Any, machine: Any, options: dict[str, str]) -> object:
        """
        Return a Twisted `IService` that serves the machine's clients, or None. It starts and stops with the server.

        :param node: the server's `txraft.node.RaftNode`. Call `node.advertise(client_address=...)` so that the other
            servers can redirect clients to this one.
        :param machine: the machine that `build` returned.
        :param options: the same as for `build`, and also the keys in `service_keys`.
        :raises txraft.errors.ConfigError: an option is unknown or has a wrong value.

        The service may have an attribute `listens_on`: the IP address and the port for clients. If that conflicts with
        another port of this server, the error can then name the raft.conf keys involved.

        With `tls_dir`, all TCP ports that the service opens when it starts are encrypted. Without it, the server
        refuses to start with a port that other hosts can reach, and closes the connections of this host's other
        accounts, unless raft.conf has accept_no_tls=yes. The service itself must secure any ports that it opens later.
        `txraft.frontend.set_tls` lets in clients without a certificate, and those of other accounts.
        """


class ISlicedMachine(Interface):
    """
    A state machine whose commands vary widely in cost. Implement it in addition to `IStateMachine`.

    The server sizes each batch for `apply` from the speed of the previous batch, so a run of slow commands after quick
    ones delays heartbeats. A machine with this interface stops early when its time slice is used up. Commands in
    sessions are still passed to `apply`.
    """

    def apply_until(
        first_index: int, commands: Sequence[bytes], time_ms: int, is_late: Callable[[], bool]
    ) -> Sequence[object]:
        """
        Like `apply`, but stop after any command if `is_late()`. Return the results so far, of which there is at least
        one.

        The remaining commands are passed to the next call. `is_late` differs between servers, so nothing else may
        depend on it.
        """


class IVersionedMachine(Interface):
    """
    A state machine that supports rolling deployments. Implement it in addition to `IStateMachine`.

    Servers with a new version behave like the old version until a log entry activates the new one on all of them. The
    leader appends that entry once all members have the same version as the leader. If no version is active yet, it
    doesn't wait, and appends the entry before any client command.
    """

    version_in_force = Attribute("The number of the version that all replicas follow. 0: there is none yet.")
    upgrade = Attribute("The command for `apply` that activates this machine's version. None: it is active.")


class ILeveledMachine(IVersionedMachine):
    """A versioned machine whose formats also depend on the level (the txraft release) that all members support."""

    def next_upgrade(level: int, with_version: bool) -> bytes | None:
        """
        Return the upgrade command that should be appended now, or None.

        The leader calls this at each flush, instead of reading `upgrade`.

        :param level: the `txraft.core.levels.Level` that all members support.
        :param with_version: whether the command may also activate this machine's version.
        """


class IMachineWithParts(IVersionedMachine):
    """
    A versioned machine whose parts have their own versions. Its `upgrade` command activates all of them.

    The plugin's `version` lists the machine's version and then the parts' versions, sorted by name:
    `2,locks=1,mails=3`. Without parts, it is just a number. The reserved name `txraft-parts`, which no attribute can
    have, stands for the revision of txraft's built-in parts.
    """

    parts_in_force = Attribute("The version of each part that all replicas follow, by the part's name.")


class IProposingMachine(Interface):
    """
    Implement this in addition to `IStateMachine` to compute something on the leader only, and append it to the log.
    """

    def next_command(elapsed_ms: int) -> bytes | None:
        """
        Return a command for `apply` that the leader should append now, or None. Don't change the replicated state.

        The leader calls this at every tick, once it has applied the entries of earlier leaders. So be quick, and limit
        the rate yourself. The command may be lost, and other commands may be applied before it.

        :param elapsed_ms: the leader's current elapsed time; see `ITimedStateMachine`.
        """


class ITextPlugin(Interface):
    """
    Lets operators type commands for the plugin's machine. Implement it in addition to `IStateMachinePlugin`.

    The log web page, `/append_log_entry` and `log_reader` use it. Without it they refuse to append anything, because a
    single command that makes `apply` raise an exception stops every server.
    """

    def command_from_text(text: str, options: dict[str, str]) -> bytes:
        """
        Convert text that an operator typed into a command for `apply`.

        :param options: the same as for `IStateMachinePlugin.build`.
        :raises ValueError: the text isn't a valid command for this machine. The message says why.
        """


class ISimulatedPlugin(Interface):
    """
    Lets a plugin's machine run in simulated clusters. Implement it in addition to `IStateMachinePlugin`.

    Only `raftctl simulate --machine` and `txraft.testing.simulate` use it.
    """

    def command(rng: random.Random) -> bytes:
        """
        Return a random command for `apply`, such as a client might send.

        Commands that affect each other, such as writes to the same key, find more errors.

        :param rng: the only source of randomness. With the same `rng` state, return the same command in every process.
        """

    def query(rng: random.Random) -> bytes:
        """Return a random request for the machine's `query`. The rules of `command` apply."""

    def check(machine: Any) -> None:
        """
        Check the state of a machine. This is called after every batch of commands. Don't change the state.

        :raises Exception: the state is wrong. The text should say what is wrong.
        """
