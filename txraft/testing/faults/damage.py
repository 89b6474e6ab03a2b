"""
Damaged and foreign disks: flipped bits, lost writes, wiped disks, and disks of another server or cluster.

Raft survives the loss of a server's durable entries only if a quorum of the other servers has them. So the simulation
loses single writes only if that is the case. Then every lost entry is a bug. No other server keeps a copy of the votes,
so writes to the state file are never lost unnoticed. A whole disk may be lost at any time: that makes a new server.
"""

from __future__ import annotations

import random

from txraft.core.log import EntryKind
from txraft.errors import StorageError
from txraft.storage.snapshots import last_entry_of
from txraft.testing.checks.invariants import broken, require
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import SECTOR_BYTES, FakeDisk
from txraft.testing.world.server import Server

STATE_FILE = "/data/raft.state"


class Damage:
    """
    Injects disk damage, and swaps disks.

    Each fault method returns the fault's name for the statistics, or None if the fault isn't possible now.
    """

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng

    # -- damaged disks

    def rot(self, server_id: str) -> str | None:
        """Flip a bit on a server's disk, and start the server. It must either refuse to start or have lost nothing."""
        disk = self._down(server_id).disk
        path = self._rng.choice([path for path in disk.file_names() if disk.read_file(path)] or [""])
        if not path:
            return None
        intact = disk.read_file(path)
        rotten = bytearray(intact)
        rotten[self._rng.randrange(max(1, len(intact.rstrip(b"\0"))))] ^= 1 << self._rng.randrange(8)
        disk.write_file(path, bytes(rotten))
        try:
            self._cluster.start(server_id)
        except StorageError:
            if path.endswith(".snapshot") and self._starts_without(server_id, path):
                broken("a server refused to start although it does not need the damaged data", server_id, path)
            # Restore the file, as the error message recommends.
            disk.write_file(path, intact)
            self._cluster.start(server_id)
            return "rot refused"
        return "rot harmless"

    def _starts_without(self, server_id: str, path: str) -> bool:
        """
        Delete the snapshot at `path`, and return whether the stopped server can start without it and without data loss.

        The log must contain all of the snapshot's entries, because after a crash a server can't know whether it
        acknowledged them.
        """
        cluster = self._cluster
        cluster.servers[server_id].disk.remove_file(path)
        try:
            return not cluster.has_lost(server_id) and cluster.has_on_disk(server_id, *last_entry_of(path))
        except StorageError:
            return False

    def lose_write(self, server_id: str) -> str | None:
        """Discard recent writes to a server's log: either one sector, or everything from one sector on."""
        cluster, disk = self._cluster, self._down(server_id).disk
        path = max((path for path in disk.file_names() if path.startswith("/data/raft.log.0")), default=None)
        if path is None:
            return None
        intact = disk.read_file(path)
        sectors = -(-len(intact.rstrip(b"\0")) // SECTOR_BYTES)
        # Mostly the last few sectors, because a server notices if earlier ones are lost.
        start = max(1, sectors - self._rng.choice((1, 1, 2, 3, 8))) * SECTOR_BYTES
        stop = self._rng.choice((start + SECTOR_BYTES, len(intact)))
        disk.write_file(path, intact[:start] + bytes(max(0, stop - start)) + intact[stop:])
        offset, data = disk.last_write(path)
        # A complete record follows the lost part, so the server must not mistake this for a torn write.
        is_hole = stop <= offset and any(data) and intact[offset : offset + len(data)] == data
        done = self._judge_loss(server_id, is_noticed=is_hole)
        if done != "lost write":
            disk.write_file(path, intact)
        cluster.start(server_id)
        return done

    def lose_segment(self, server_id: str) -> str | None:
        """Delete a log segment, and start the server. It must either refuse to start or have lost nothing."""
        disk = self._down(server_id).disk
        paths = [path for path in disk.file_names() if path.startswith("/data/raft.log.0")]
        done = None
        if len(paths) > 1:
            path = self._rng.choice(paths)
            intact = disk.read_file(path)
            disk.remove_file(path)
            done = self._judge_loss(server_id, is_noticed=True) and "lost segment refused"
            disk.write_file(path, intact)
        self._cluster.start(server_id)
        return done

    def _judge_loss(self, server_id: str, is_noticed: bool) -> str | None:
        """
        Check how a stopped server handles its damaged disk, and return the fault's name.

        Return None if nothing durable was lost, or if the other servers couldn't make up for the loss.

        :param is_noticed: whether the server must refuse to start if it has lost durable data.
        """
        cluster = self._cluster
        try:
            if not cluster.has_lost(server_id):
                return None
            require(not is_noticed, "a server did not notice that its disk had lost data", server_id)
            if not cluster.is_held_by_others(server_id):
                return None
        except StorageError:
            return "lost write refused"
        cluster.note_loss(server_id)
        return "lost write"

    def _down(self, server_id: str) -> Server:
        """Stop a server, and free space on its disk, so that it can't refuse to start because the disk is full."""
        server = self._cluster.servers[server_id]
        if server.node is not None:
            self._cluster.crash(server_id, keep="all")
        server.disk.fill(False)
        return server

    # -- foreign and empty disks

    def wipe(self, server_id: str) -> str | None:
        """
        Start a member with an empty disk, until `end` restores its own disk. It must not influence the cluster.

        Return None if the empty server could legitimately be added as a new member, or bootstrap alone. `lose_disk`
        covers those cases.
        """
        cluster = self._cluster
        would_bootstrap_alone = cluster.listed(server_id) == (server_id,)
        if would_bootstrap_alone or not cluster.is_named(server_id):
            return None
        self._down(server_id)
        cluster.put_in(server_id, FakeDisk(random.Random(self._rng.getrandbits(64))))
        return "wiped disk"

    def lose_disk(self, server_id: str) -> str:
        """
        Permanently replace any server's disk with an empty one, even if others need it. It keeps its `servers` setting.
        """
        self._down(server_id)
        self._cluster.wipe(server_id)
        self._cluster.start(server_id)
        return "lost disk"

    def renew(self, server_id: str) -> str:
        """Give a removed server an empty disk, as operators do. Half of the time, also remove its `servers` setting."""
        self._cluster.servers[server_id].is_renewed = self._rng.random() < 0.5
        self.lose_disk(server_id)
        return "renewed"

    def join_wrong_cluster(self, server_id: str) -> str | None:
        """Start a server with the disk of another cluster."""
        self._down(server_id)
        disk = FakeDisk(random.Random(self._rng.getrandbits(64)))
        self._cluster.put_in(server_id, disk, cluster_id="another")
        return "wrong cluster"

    def clone(self, server_id: str, other_id: str) -> str | None:
        """
        Check that a server refuses to start with a different state machine, or with a copy of another server's disk.
        """
        cluster = self._cluster
        copy = cluster.servers[other_id].disk.copy()
        if STATE_FILE not in copy.file_names() or cluster.servers[other_id].own_disk is not None:
            return None
        self._down(server_id)
        self._try_another_machine(server_id)
        try:
            cluster.put_in(server_id, copy)
        except StorageError as error:
            is_named = repr(other_id) in str(error)
            require(is_named, "the refusal does not name the disk's owner", server_id, other_id, error)
        else:
            broken("a server started with another server's disk", server_id, other_id)
        cluster.start(server_id)
        return "cloned disk"

    def _try_another_machine(self, server_id: str) -> None:
        server = self._cluster.servers[server_id]
        if STATE_FILE not in server.disk.file_names() or not server.machine_id:
            return
        before, server.machine_id = server.machine_id, "another"
        try:
            self._cluster.start(server_id)
        except StorageError:
            pass
        else:
            # A data directory that contains no commands accepts the new machine name.
            raft = self._cluster.node(server_id).raft
            assert raft is not None
            runs = raft.log.runs(raft.log.first_index, raft.log.last_index + 1)
            has_data = raft.log.first_index > 1 or any(run.kind is EntryKind.COMMAND for run in runs)
            require(not has_data, "a server started with another state machine", server_id)
            self._cluster.crash(server_id)
        server.machine_id = before

    def end(self) -> None:
        """Restart every server that is running on a substitute disk, with its own disk."""
        for server_id, server in sorted(self._cluster.servers.items()):
            if server.own_disk is not None:
                self._cluster.crash(server_id)
                server.disk.fill(False)
                self._cluster.start(server_id)
