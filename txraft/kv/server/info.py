"""
Commands that report on this server and its cluster: INFO, CLUSTER, ROLE, CONFIG GET, WAIT and TIME.

Redis Cluster clients see a single shard with all keys. Its master is the leader, and the other servers are replicas.
INFO still reports that cluster mode is off, because some clients would otherwise refuse commands whose keys are in
different slots.
"""

from __future__ import annotations

import binascii
import hashlib
import os
import resource
import sys
import time
from collections.abc import Callable

import attrs

from txraft.kv.server.connection import REDIS_VERSION, Context, Session, unknown_subcommand
from txraft.kv.store.commands import Arguments
from txraft.kv.store.glob import MAX_PATTERN_BYTES, glob_matcher
from txraft.kv.store.resp import Verbatim
from txraft.kv.store.values import NOT_AN_INTEGER, Refused, parse_integer, wrong_arity
from txraft.net.addresses import parse_address

SLOTS = 1 << 14


@attrs.frozen
class _Member:
    """A cluster member with a client address. `offset` is the log index that it has reached, as far as we know."""

    server_id: str
    host: str
    port: int
    is_master: bool
    is_own: bool
    offset: int

    @property
    def id(self) -> str:
        """The member's node id in Redis Cluster's format: 40 hex digits."""
        return hashlib.sha1(self.server_id.encode(), usedforsecurity=False).hexdigest()


def _members(context: Context) -> list[_Member]:
    """
    Return the members that have a client address, with the master first.

    The master is the leader. If no leader is known, it is this server, which forwards requests as soon as there is a
    leader.
    """
    status = context.host.status()
    master_id = status.leader_id or status.server_id
    members = [
        _Member(
            member.server_id,
            *parse_address(member.client_address, None),
            is_master=member.server_id == master_id,
            is_own=member.server_id == status.server_id,
            offset=status.applied_index if member.match_index is None else member.match_index,
        )
        for member in status.members
        if member.client_address
    ]
    return sorted(members, key=lambda member: (not member.is_master, member.server_id))


# -- CLUSTER


def cluster(session: Session, arguments: Arguments) -> object:
    """CLUSTER SLOTS, SHARDS, NODES, INFO, MYID and KEYSLOT."""
    subcommand = arguments[1].upper()
    if subcommand == b"KEYSLOT" and len(arguments) == 3:
        return key_slot(arguments[2])
    if subcommand not in _CLUSTER and subcommand != b"KEYSLOT":
        return unknown_subcommand(arguments)
    if subcommand == b"KEYSLOT" or len(arguments) != 2:
        return wrong_arity(f"cluster|{subcommand.decode().lower()}")
    return lambda: _CLUSTER[subcommand](session.context)


def key_slot(key: bytes) -> int:
    """Return a key's Redis Cluster hash slot. If the key has a `{hash tag}`, only the first tag is hashed."""
    _, _, rest = key.partition(b"{")
    tag, brace, _ = rest.partition(b"}")
    return binascii.crc_hqx(tag if tag and brace else key, 0) % SLOTS


def _slots(context: Context) -> object:
    nodes = [[member.host.encode(), member.port, member.id.encode(), []] for member in _members(context)]
    return [[0, SLOTS - 1, *nodes]]


def _shards(context: Context) -> object:
    nodes = [
        {
            b"id": member.id.encode(),
            b"port": member.port,
            b"ip": member.host.encode(),
            b"endpoint": member.host.encode(),
            b"role": b"master" if member.is_master else b"replica",
            b"replication-offset": member.offset,
            b"health": b"online",
        }
        for member in _members(context)
    ]
    return [{b"slots": [0, SLOTS - 1], b"nodes": nodes}]


def _nodes(context: Context) -> bytes:
    members, term = _members(context), context.host.status().term
    lines = []
    for member in members:
        flags = ("myself," if member.is_own else "") + ("master" if member.is_master else "slave")
        master = "-" if member.is_master else members[0].id
        slots = f" 0-{SLOTS - 1}" if member.is_master else ""
        address = f"{member.host}:{member.port}@{member.port}"
        lines.append(f"{member.id} {address} {flags} {master} 0 0 {term} connected{slots}\n")
    return Verbatim("".join(lines).encode())


def _cluster_info(context: Context) -> bytes:
    status = context.host.status()
    facts = {
        "cluster_state": "ok" if status.leader_id else "fail",
        "cluster_slots_assigned": SLOTS,
        "cluster_slots_ok": SLOTS if status.leader_id else 0,
        "cluster_slots_pfail": 0,
        "cluster_slots_fail": 0 if status.leader_id else SLOTS,
        "cluster_known_nodes": len(status.members),
        "cluster_size": 1,
        "cluster_current_epoch": status.term,
        "cluster_my_epoch": status.term,
    }
    return Verbatim("".join(f"{name}:{value}\r\n" for name, value in facts.items()).encode())


def _my_id(context: Context) -> bytes:
    return _Member(context.host.status().server_id, "", 0, False, True, 0).id.encode()


_CLUSTER: dict[bytes, Callable[[Context], object]] = {
    b"INFO": _cluster_info,
    b"MYID": _my_id,
    b"NODES": _nodes,
    b"SHARDS": _shards,
    b"SLOTS": _slots,
}


def mode_of_cluster_clients(session: Session, arguments: Arguments) -> object:
    """Handle READONLY, READWRITE and ASKING. They have no effect, because every server accepts every command."""
    return True


# -- replication


def role(session: Session, arguments: Arguments) -> object:
    """ROLE: the master and its replicas, as Redis shows them. Offsets are indexes of the log."""
    return lambda: _role(session.context)


def _role(context: Context) -> object:
    members, status = _members(context), context.host.status()
    if status.leader_id == status.server_id:
        replicas = [[member.host.encode(), b"%d" % member.port, b"%d" % member.offset] for member in members[1:]]
        return [b"master", status.commit_index, replicas]
    if status.leader_id is None or not members or not members[0].is_master:
        return [b"slave", b"", 0, b"connect", -1]
    return [b"slave", members[0].host.encode(), members[0].port, b"connected", status.applied_index]


def wait(session: Session, arguments: Arguments) -> object:
    """
    Handle WAIT replicas timeout: reply with how many other servers are sure to have the client's last write on disk.

    A write is acknowledged only once a majority has stored it, so there is nothing to wait for.
    """
    wanted, timeout_ms = parse_integer(arguments[1]), parse_integer(arguments[2])
    if wanted is None:
        return NOT_AN_INTEGER
    if timeout_ms is None:
        return Refused(b"ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        return Refused(b"ERR timeout is negative")
    return lambda: sum(member.role == "voter" for member in session.context.host.status().members) // 2


# -- this server


def time_(session: Session, arguments: Arguments) -> object:
    """TIME: the time of day, as seconds since 1970 and microseconds."""
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 10**6)]


def config(session: Session, arguments: Arguments) -> object:
    """
    Handle CONFIG GET pattern..., for the few Redis settings that clients commonly check.

    Keyspace notifications are always on. CONFIG SET notify-keyspace-events is still accepted, because many clients send
    it before they subscribe.
    """
    subcommand = arguments[1].upper()
    if subcommand == b"SET" and len(arguments) == 4 and arguments[2].lower() == b"notify-keyspace-events":
        return True
    if subcommand in (b"SET", b"REWRITE", b"RESETSTAT"):
        return Refused(b"ERR CONFIG %b is not supported; change raft.conf" % subcommand)
    if subcommand != b"GET":
        return unknown_subcommand(arguments)
    if len(arguments) < 3:
        return wrong_arity("config|get")
    if sum(map(len, arguments[2:])) > MAX_PATTERN_BYTES:
        return Refused(b"ERR the patterns are longer than %d bytes together" % MAX_PATTERN_BYTES)
    patterns = [glob_matcher(pattern.lower()) for pattern in dict.fromkeys(arguments[2:])]
    settings = _settings(session.context)
    return {name: value for name, value in settings.items() if any(matches(name) for matches in patterns)}


def _settings(context: Context) -> dict[bytes, bytes]:
    return {
        b"appendfsync": b"always",
        b"appendonly": b"yes",
        b"databases": b"1",
        b"maxclients": b"%d" % context.max_connections,
        b"maxmemory": b"%d" % context.machine.max_bytes,
        b"maxmemory-policy": b"noeviction",
        b"notify-keyspace-events": b"AKE",
        b"proto-max-bulk-len": b"%d" % context.limits.value_bytes,
        b"save": b"",
    }


def info(session: Session, arguments: Arguments) -> object:
    """INFO [section...]: the state of this server when the reply is sent."""
    return lambda: _info(session.context, {argument.decode("ascii", "replace").lower() for argument in arguments[1:]})


def _info(context: Context, wanted: set[str]) -> bytes:
    everything = not wanted or wanted & {"all", "default", "everything"}
    parts = []
    for title, lines in _info_sections(context).items():
        if everything or title.lower() in wanted:
            parts.append("\r\n".join([f"# {title}", *(f"{name}:{value}" for name, value in lines.items()), ""]))
    return Verbatim("\r\n".join(parts).encode())


def _info_sections(context: Context) -> dict[str, dict[str, object]]:
    status = context.host.status()
    keys, (memory_bytes, peak_bytes) = len(context.machine), context.host.memory_bytes()
    usage, uptime_s = resource.getrusage(resource.RUSAGE_SELF), int(time.monotonic() - context.started)
    return {
        "Server": {
            "redis_version": REDIS_VERSION.decode(),
            "redis_mode": "standalone",
            "arch_bits": sys.maxsize.bit_length() + 1,
            "process_id": os.getpid(),
            "run_id": context.run_id,
            "tcp_port": context.port,
            "server_id": status.server_id,
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86400,
        },
        "Clients": {
            "connected_clients": len(context.sessions),
            "maxclients": context.max_connections,
            "blocked_clients": 0,
        },
        "Memory": {
            "used_memory": memory_bytes,
            "used_memory_human": f"{memory_bytes / 2**20:.2f}M",
            "used_memory_rss": memory_bytes,
            "used_memory_peak": max(memory_bytes, peak_bytes),
            "used_memory_dataset": context.machine.used_bytes,
            "maxmemory": context.machine.max_bytes,
            "maxmemory_policy": "noeviction",
        },
        "Persistence": {"loading": 0, "aof_enabled": 1},
        "Stats": {
            "total_connections_received": context.connections,
            "total_commands_processed": context.requests,
            "evicted_keys": 0,
        },
        "Replication": _replication(context)
        | {
            "raft_role": status.role,
            "raft_term": status.term,
            "raft_leader_id": status.leader_id or "",
            "raft_commit_index": status.commit_index,
            "raft_applied_index": status.applied_index,
        },
        "CPU": {"used_cpu_sys": usage.ru_stime, "used_cpu_user": usage.ru_utime},
        "Cluster": {"cluster_enabled": 0},
        "Keyspace": {"db0": f"keys={keys},expires={context.machine.expiring},avg_ttl=0"} if keys else {},
    }


def _replication(context: Context) -> dict[str, object]:
    """Return the Replication section of INFO, with Raft's roles mapped to Redis's master and slave."""
    members, status = _members(context), context.host.status()
    if status.role == "leader":
        replicas = members[1:]
        return {"role": "master", "connected_slaves": len(replicas), "master_repl_offset": status.commit_index} | {
            f"slave{number}": f"ip={member.host},port={member.port},state=online,offset={member.offset},lag=0"
            for number, member in enumerate(replicas)
        }
    facts: dict[str, object] = {"role": "slave", "slave_repl_offset": status.applied_index}
    if status.leader_id is None or not members:
        return facts | {"master_link_status": "down"}
    return facts | {"master_host": members[0].host, "master_port": members[0].port, "master_link_status": "up"}
