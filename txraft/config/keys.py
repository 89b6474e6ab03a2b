"""
The keys of raft.conf. The attributes of `Config` define them all, with their value types, defaults and descriptions.

`txraft.config.reading` parses a file using this table, and `txraft.config.reference` prints it for `--list-keys`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping

import attrs

from txraft.config_values import (
    ADDRESS,
    ADDRESS_LIST,
    FINGERPRINT,
    HOST_LIST,
    IP_ADDRESS,
    LOOPBACK_ADDRESS,
    MILLISECONDS,
    NAME,
    NAME_LIST,
    PATH,
    PORT,
    PORT_OR_OFF,
    TEXT,
    YES_NO,
    Key,
    bandwidth,
    key,
    keys_of,
    milliseconds,
    one_of,
    or_off,
    size,
    whole,
)
from txraft.errors import ConfigError
from txraft.net.addresses import format_address, is_loopback, is_wildcard


@attrs.frozen(kw_only=True)
class Config:
    """
    A complete and checked configuration. Its attributes have the names of the keys in raft.conf.

    Paths are absolute, and every address has a port. Times are in ms and sizes in bytes. None means off or not set.
    """

    file: str
    """Path of raft.conf, as the caller gave it. Empty if there is no file."""
    machine_options: dict[str, str]
    """The raw text of the state machine's own settings, whose keys start with its name and `_`."""
    machine_keys: Mapping[str, Key] = attrs.field(factory=dict, repr=False)
    """
    The keys that the plugin declares, which txraft validates. If it declares none, it validates its settings itself.
    """
    places: dict[str, str] = attrs.field(repr=False)
    """Where each key was set, as `file:line`, `TXRAFT_KEY` or `--set key`. Keys at their default are missing."""
    texts: dict[str, str] = attrs.field(factory=dict, repr=False)
    """The raw text of each key that was set."""
    warnings: tuple[str, ...] = ()
    """Warnings about settings that work, but probably not as the user intended."""
    hidden_state_files: Mapping[str, tuple[str, str]] = attrs.field(factory=dict, repr=False, eq=False)
    """The state files that environment variables override. See `txraft.config.data_paths.hidden_state_files`."""

    interface: str = key(
        ADDRESS,
        "127.0.0.1",
        "This server's address: a network interface such as eth0, an IP address, or a host name. The other servers "
        "connect to it, so it can't be a loopback address if they are on other hosts. Together with rpc_port it is "
        "the server's id.",
        section="Servers and ports",
    )
    rpc_port: int = key(PORT, "29922", "Port for the traffic between servers.")
    rpc_bind_ip: str = key(
        IP_ADDRESS,
        None,
        "IP address on which rpc_port, client_port and api_port listen, if it differs from that of `interface`. Set it "
        "if the other servers reach this host through NAT.",
    )
    server_id: str = key(
        ADDRESS,
        None,
        "The server's id, as host:port, if it differs from `interface` and rpc_port. Set it only when you move a "
        "server to a new address: write the old address here, then tell the cluster the new one with `raftctl move`.",
    )
    servers: tuple[str, ...] = key(
        ADDRESS_LIST,
        None,
        "All members of the cluster. Write the same list on every server, and update it when the members change. A new "
        "cluster begins when all listed servers have answered, are empty, and have the same list. Any other empty "
        "server waits until it is added. A server with data ignores this key. An address without a port has this "
        "server's rpc_port.",
    )
    cluster_name: str = key(
        NAME,
        "txraft",
        "Name of a new cluster. Servers bootstrap a cluster together, or join it by auto_join, only if they have the "
        "same name. `raftctl recover` asks you to type this name.",
    )
    auto_join: bool = key(
        YES_NO,
        "no",
        "yes: a new or wiped server asks the listed servers to join their cluster, and becomes a voter without a "
        "command. The new server and the leader both need this key, and tls_dir unless they use loopback addresses. "
        "Leave it off on a learner.",
    )
    server_catch_up_rounds: int = key(
        whole(1, 1000),
        "10",
        "A new server must catch up within this many rounds of replication. Otherwise it isn't added. Raise it if a "
        "server with a slow disk or network can't join.",
    )
    leader_priority: int = key(
        whole(0, 1000),
        "1",
        "Which server should lead. A voter with a higher priority than the leader takes over once it has been ready "
        "for 10 s. Even a voter with priority 0 can win an election.",
    )
    tls_dir: str | None = key(
        PATH,
        None,
        "Directory with this server's certificate, its key and the cluster's CA: server.pem, server.key and ca.pem. "
        "`raftctl certs` makes it. tls.crt, tls.key and ca.crt work, too. All ports except metrics_port and the "
        "manhole's are then encrypted, and need a certificate of this CA. A plugin can exempt its own ports. A "
        "relative path starts at the directory of this file.",
        section="Encryption",
    )
    accept_no_tls: bool = key(
        YES_NO,
        "no",
        "yes: also accept connections without encryption, and use them to servers that have no tls_dir yet. Set it "
        "while you change a running cluster to encryption, or if you trust your network. Without tls_dir and this key, "
        "a server listens on loopback addresses only, and other accounts of its host, except root, must log in.",
    )
    accept_no_client_certificate: bool = key(
        YES_NO,
        "no",
        "yes: with tls_dir, a client needs no certificate if it logs in with a user and a password, as in "
        "rediss://user:password@host. This applies only once all clients need a password. Servers and operators still "
        "need certificates.",
    )
    data_dir: str = key(
        PATH,
        "raft-data",
        "Directory for all data of this server. It is created if it doesn't exist. A relative path starts at the "
        "directory of this file.",
        section="Data directory and log",
    )
    log_file: str = key(
        PATH,
        "raft.log",
        "Path of the Raft log, relative to data_dir. The log's files have this name and a number, and hold your data; "
        "for the server's messages, use `twistd --logfile`.",
    )
    core_map_file: str = key(
        PATH, "raft.state", "File for this server's term, vote and identity. A relative path starts at data_dir."
    )
    log_segment_bytes: int = key(
        size(4096),
        "8 MiB",
        "Size of each file of the log. The server deletes old entries file by file. There is rarely a reason to change "
        "it.",
    )
    log_keep_entries: int = key(
        whole(0, 1_000_000_000),
        "10000",
        "How many entries to keep in the log after a snapshot covers them. A server that is slightly behind then needs "
        "no snapshot. These entries stay in memory, so they are limited to a quarter of snapshot_log_bytes, or 1 MiB "
        "if that is more. Unless you set this key, max_replay_time may keep fewer.",
    )
    fsync: bool = key(
        YES_NO,
        "yes",
        "no: answer before a write is on the disk. This is faster, but a power failure loses acknowledged writes. Use "
        "it only for tests and caches. It also needs accept_data_loss=yes.",
    )
    accept_data_loss: bool = key(YES_NO, "no", "yes: confirms fsync=no.")
    snapshot_dir: str = key(
        PATH,
        "snapshots",
        "Directory for snapshots of the state machine. A relative path starts at data_dir.",
        section="Snapshots",
    )
    snapshot_keep: int = key(
        whole(1, 1000),
        "2",
        "How many snapshots to keep. If the newest is damaged, the server starts from the one before. Each snapshot "
        "needs disk space, and so does the log since the oldest one.",
    )
    snapshot_log_bytes: int = key(
        size(4096),
        "64 MiB",
        "The server takes a snapshot when the log since the last one is larger than this, and also larger than "
        "snapshot_ratio times the last snapshot. Lower it to save disk space. Raise it for fewer snapshots.",
    )
    max_replay_time: int | None = key(
        or_off(milliseconds(plausible_ms=100), off=0),
        None,
        "Keeps restarts short: the server takes a timed snapshot when a replay of its log would take longer than this, "
        "and also ten times as long as taking a snapshot. 0 turns that off. If it isn't set, typed classes and the "
        "built-in machines use 3s, unless you have raised snapshot_log_bytes, snapshot_ratio or log_keep_entries. For "
        "a plugin, set it once you have tested `snapshot` and `restore`.",
    )
    snapshot_ratio: int = key(
        whole(1, 1000),
        "1",
        "How many times larger than the last snapshot the log must grow before the next snapshot; see "
        "snapshot_log_bytes. Raise it to write a large state less often. The log then needs more memory and disk "
        "space. A machine with a Database ignores it.",
    )
    snapshot_log_limit: int = key(
        whole(2, 1000),
        "4",
        "Limits the log while a snapshot is overdue, as a multiple of the size at which a snapshot is due. At this "
        "limit, a leader refuses commands until the next snapshot succeeds. At twice the limit, a follower stops "
        "writing entries. Raise it if snapshots take so long that commands are refused.",
    )
    snapshot_child_timeout: int = key(
        MILLISECONDS,
        "10000",
        "A child process writes the snapshot. If it makes no progress for this long, the server kills it. Raise it if "
        "the disk is very slow.",
    )
    snapshot_slice_ms: int = key(
        MILLISECONDS,
        "5",
        "If no child process can write the snapshot, the server writes it itself, in steps of this length. Lower it if "
        "heartbeats are late during a snapshot.",
    )
    snapshot_bandwidth: int = key(
        bandwidth(),
        "0",
        "How many bytes per second each transfer of a snapshot may use, to another server or to a backup. 0 means no "
        "limit. Set a limit if transfers slow down other traffic.",
    )
    snapshot_hold_bytes: int = key(
        size(4096),
        "256 MiB",
        "While a server receives a snapshot, the leader keeps the log that this server needs next, up to this size. "
        "Raise it if a slow server needs one snapshot after another.",
    )
    history_age: int = key(
        milliseconds(3650 * 86_400_000, minimum=0),
        "3d",
        "How far back `raftctl backup --before` and `raftctl log` should reach. The server keeps old log files and "
        "snapshots for this purpose, so deleted data stays on its disk at least as long. 0 keeps no history.",
    )
    history_bytes: int | None = key(
        size(0, 1 << 50),
        None,
        "How much disk space the history may take (see history_age). The default is the larger of 1 GiB and four "
        "snapshots, but at most a tenth of the disk. The server also deletes old history before the disk gets full.",
    )
    gc_freeze: bool | None = key(
        YES_NO,
        None,
        "yes: keep Python's garbage collector away from old objects, so that it doesn't pause a server with a large "
        "state. Because this affects the whole process, the default is yes for a standalone server, and no for a "
        "server that is embedded in your program.",
    )
    min_election_timeout: int = key(
        MILLISECONDS,
        "150",
        "A server that hears nothing from a leader for this long campaigns to become leader. The actual timeout is "
        "random, between min_election_timeout and max_election_timeout. Both timeouts grow automatically on a slow "
        "network. Raise them if the leader changes although no server has failed.",
        section="Elections and heartbeats",
    )
    max_election_timeout: int = key(
        MILLISECONDS, "300", "The longest election timeout. Set it to about twice min_election_timeout."
    )
    election_rpc_timeout: int = key(
        MILLISECONDS,
        "70",
        "A candidate repeats a request for a vote after this long without an answer. The time grows on a slow network.",
    )
    heartbeat_rate: int = key(
        MILLISECONDS,
        "80",
        "Time between two heartbeats of the leader. It must be less than the min_election_timeout of every server. "
        "Raise it together with the election timeouts, and on all servers.",
    )
    heartbeat_rpc_timeout: int = key(
        MILLISECONDS,
        "70",
        "A leader sends entries again after this long without an answer. The time grows on a slow network.",
    )
    http_server_port: int | None = key(
        PORT_OR_OFF,
        "29998",
        "The admin port, which serves the dashboard and the API that `raftctl` uses.",
        section="Admin port",
    )
    http_bind_ip: str = key(
        IP_ADDRESS,
        "127.0.0.1",
        "IP address on which http_server_port listens. Change it to manage this server from other hosts. Operators "
        "then need their certificate, or with accept_no_tls=yes, the secret in admin_token_file.",
    )
    http_host_names: tuple[str, ...] | None = key(
        HOST_LIST,
        None,
        "More host names under which the admin port and api_port are reached, such as that of a load balancer. These "
        "ports always accept IP addresses, localhost and this server's own names. They refuse other names, so that a "
        "web page can't reach them through your browser.",
    )
    admin_token_file: str | None = key(
        PATH,
        None,
        "File with a secret of at least 16 characters. If you set it, the admin port requires this secret or an "
        "operator's certificate, except for health probes. Use the same secret on all servers. Only the file's owner "
        "and group may have access. A relative path starts at the directory of this file.",
    )
    monitor_token_file: str | None = key(
        PATH,
        None,
        "File with another secret, for monitoring. A request with this secret can read the status, but it can neither "
        "change anything nor read data. The same rules as for admin_token_file apply.",
    )
    metrics_port: int | None = key(
        PORT_OR_OFF,
        "off",
        "Port that serves only /livez, /readyz and /metrics, over plain HTTP and without a token. The admin port "
        "serves them, too. Set it for probes that have no certificate, such as those of Kubernetes.",
        section="Monitoring",
    )
    metrics_bind_ip: str | None = key(
        IP_ADDRESS,
        None,
        "IP address on which metrics_port listens, if it differs from that of rpc_port. Anybody who can connect sees "
        "the servers' addresses and the metrics, but no data.",
    )
    log_format: str = key(
        one_of("text", "json"),
        "text",
        "How `twistd` writes this server's messages. json: one JSON object on each line, for a log collector.",
    )
    manhole_port: int | None = key(
        PORT_OR_OFF,
        "off",
        "Telnet port of the manhole, which is a prompt for operators inside the server. Needs manhole_password_file.",
        section="Manhole",
    )
    manhole_bind_ip: str = key(
        LOOPBACK_ADDRESS, "127.0.0.1", "IP address on which manhole_port listens. Telnet isn't encrypted."
    )
    manhole_password_file: str | None = key(
        PATH,
        None,
        "File with the users who may log in by telnet, and hashes of their passwords. `raftctl manhole-password` "
        "writes it. Only its owner may have access to it. A relative path starts at the directory of this file.",
    )
    manhole_ssh_port: int | None = key(
        PORT_OR_OFF,
        "off",
        "SSH port of the manhole. Needs manhole_authorized_keys, and pip install 'txraft[ssh]'.",
    )
    manhole_ssh_bind_ip: str = key(
        IP_ADDRESS,
        "127.0.0.1",
        "IP address on which manhole_ssh_port listens. Change it to log in from other hosts.",
    )
    manhole_host_key: str = key(
        PATH,
        "manhole.key",
        "File with the private key that identifies this server to SSH clients. It is created if it doesn't exist. A "
        "relative path starts at data_dir.",
    )
    manhole_authorized_keys: str | None = key(
        PATH,
        None,
        "File with the public keys of the users who may log in by SSH, one per line, as in OpenSSH's authorized_keys. "
        "The comment of a key is the user's name in the log. A relative path starts at the directory of this file.",
    )
    manhole_mode: str = key(
        one_of("admin", "python"),
        "admin",
        "admin: a prompt with a few commands, which `help` lists. python: a Python prompt inside the server, with the "
        "same commands. Its users can do everything that the server's own user can do.",
    )
    manhole_max_connections: int = key(
        whole(1, 1000), "10", "How many connections each port of the manhole may have at the same time."
    )
    state_machine: str = key(
        TEXT,
        "kv",
        "What the cluster replicates: a name that `twistd raftcore --list-state-machines` shows, or "
        "package.module:attribute, also for a module in the current directory or beside raft.conf. It must be the same "
        "on all servers, and can't change once there is data. Keys that start with its name, such as kv_port, belong "
        "to it.",
        section="State machine",
    )
    client_port: int = key(
        PORT,
        "29921",
        "Port for the clients of a typed class, such as bank:Bank. Every client that it admits can change the data, "
        "unless you add users with `raftctl user`. A plugin with its own port, such as kv, doesn't use it.",
    )
    max_clients: int = key(
        whole(1, 10**6),
        "2000",
        "How many clients may be connected to client_port at the same time, and how many to api_port. The limit also "
        "applies to a plugin's port, unless the plugin sets `connections`; kv uses kv_max_connections. Each client "
        "needs an open file.",
    )
    apply_slice_ms: int = key(
        milliseconds(1000),
        "10",
        "How long the state machine may apply commands before the server does other work, such as heartbeats. Lower it "
        "if heartbeats are late under heavy load.",
    )
    check_percent: int | None = key(
        whole(0, 50),
        None,
        "The percentage of a server's time that comparing replicas may take. If it isn't set, that is 2, and up to 10 "
        "while commands keep the server busy, because a timed snapshot waits for a check. Raise it to compare a large "
        "state more often. For a plugin without digests, each percent allows 50 kB a second of timed snapshots. With "
        "0, there are no automatic checks, and replicas are compared only by `raftctl check` and in deployments. The "
        "leader's value applies.",
    )
    accept_changed_code: str | None = key(
        FINGERPRINT,
        None,
        "Lets a server replay its log after its code or environment has changed, even if the results can't be "
        "verified. Acknowledged results can change. Copy the value from the server's error message: a fingerprint, "
        "perhaps followed by @ and a log index. It covers only the commands that are in the log at this start.",
    )
    api_port: int | None = key(
        PORT_OR_OFF,
        "off",
        "Port on which a typed class can be called over HTTP, with JSON. It has the same address, TLS and users as "
        "client_port.",
        section="HTTP API",
    )
    api_parts: tuple[str, ...] | None = key(
        NAME_LIST,
        None,
        "Lets HTTP clients call methods of parts. List a part, such as mails, to allow all its methods, or a single "
        "method, such as mails.put. By default, api_port serves only the class's own methods.",
    )
    idempotency_age: int = key(
        milliseconds(365 * 86_400_000, 1000),
        "24h",
        "How long the answer to a call with an Idempotency-Key, or to a plugin's command with a key, is kept, at "
        "least. After that, a repeated call may run again. If the servers set this key differently, the server that "
        "receives the first call decides.",
    )
    max_idempotency_keys: int = key(
        whole(1, 10**8),
        "1000000",
        "How many idempotency keys each user, or a plugin, may have. At this limit, a call with a new key is refused "
        "until old ones expire.",
    )
    max_idempotency_bytes: int = key(
        size(1024),
        "256 MiB",
        "How much memory the idempotency keys of each user may take on every server: 200 bytes per key, plus its "
        "answer. At this limit, a call with a new key is refused.",
    )
    max_command_bytes: int = key(
        size(1),
        "1 MiB",
        "The maximum size of a command. Larger ones are refused. Raise it if you store larger values.",
        section="Limits",
    )
    max_append_bytes: int = key(
        size(1024), "1 MiB", "How much of the log fits into one message to a follower. A longer command is sent alone."
    )
    max_message_bytes: int = key(
        size(8192, 1 << 30),
        "16 MiB",
        "The maximum size of a message between servers. It must be larger than max_command_bytes and max_append_bytes. "
        "If another server sends a larger one, this server closes the connection.",
    )
    max_inflight_bytes: int = key(
        size(1024),
        "4 MiB",
        "How much of the log a leader sends to a follower before it waits for an answer. Raise it if the network is "
        "fast, but has a long round trip.",
    )
    max_peer_queue_bytes: int = key(
        size(8192),
        "16 MiB",
        "How much data may wait for a slow link to another server. Further messages are dropped, and Raft sends their "
        "content again later.",
    )
    max_uncommitted_bytes: int = key(
        size(1024),
        "64 MiB",
        "How many bytes of commands may wait to be committed. At this limit, the leader refuses commands as "
        "overloaded.",
    )
    max_pending_reads: int = key(
        whole(1, 10**7),
        "10000",
        "How many reads may wait while the leader confirms that it still leads. At this limit, it refuses reads as "
        "overloaded.",
    )
    read_lease: int | None = key(
        or_off(milliseconds(500, 20)),
        "off",
        "Lets the leader answer queries without asking a majority, which saves each query a round trip. Try 100ms. A "
        "new leader then waits 1.25 times this long before it answers. Leave it off on virtual machines whose clock "
        "stops during a pause or a migration, since a query could return old data there. The leader's value applies.",
    )
    query_timeout: int = key(
        MILLISECONDS,
        "25000",
        "How long a slow SQL query or a slow watch may take in a child process, including the wait for one. If you "
        "raise it, also raise the clients' timeout, which is 30 s by default.",
    )
    max_sessions: int = key(
        whole(1, 10**7),
        "10000",
        "How many client sessions may exist. Beyond this, a new session replaces the one that was unused for the "
        "longest time.",
    )
    max_session_answers: int = key(
        whole(1, 10**6),
        "1000",
        "How many answers a session may keep for retries. A client may be at most this many commands ahead of its "
        "oldest unanswered one. Every server keeps the answers in memory and in its snapshots. All answers together "
        "take at most 1 GiB.",
    )
    forward_timeout: int = key(
        MILLISECONDS,
        "5000",
        "How long a follower waits for a request that it forwards to the leader, including the time to elect a leader. "
        "After that, the request fails, unless it waits for a slow command.",
    )
    stop_timeout: int = key(
        MILLISECONDS,
        "5000",
        "How long a server that is told to stop may take to answer pending requests. Requests that are still pending "
        "then fail.",
    )

    @property
    def admin_address(self) -> str:
        """The admin port as host:port for operators on other hosts, or empty if they can't reach it."""
        if self.http_server_port is None or (is_loopback(self.http_bind_ip) and not is_loopback(self.interface)):
            return ""
        host = self.interface if is_wildcard(self.http_bind_ip) else self.http_bind_ip
        return format_address(host, self.http_server_port)

    @property
    def founders(self) -> tuple[str, ...]:
        """The servers with which this one bootstraps a cluster if all are empty, or () if it isn't listed."""
        return self.servers if self.server_id in self.servers else ()

    @property
    def cluster_id(self) -> str:
        """
        A provisional id: the digest of `cluster_name` and `founders`, or empty. The real id comes from log entry 1.
        """
        return cluster_id_of(self.cluster_name, self.founders) if self.founders else ""

    def located(self, error: ConfigError) -> ConfigError:
        """Return a plugin's error with a location added: where the first key that its message mentions was set."""
        named = [word for word in re.findall(r"\w+", error.problem) if word in self.places]
        blamed = named[0] if named else "state_machine"
        return ConfigError(error.problem, error.where or self.places.get(blamed, self.file))


KEYS: dict[str, Key] = {name: attrs.evolve(each, is_builtin=True) for name, each in keys_of(Config).items()}
"""All keys by name, in the order of raft.conf."""

REPLAY_HINT = "# Only a plugin needs this for quick restarts. Set it once `restore` is tested.\n#max_replay_time=3s\n"
"""The commented-out `max_replay_time` setting that txraft adds to the configuration files that it generates."""


def cluster_id_of(cluster_name: str, servers: Iterable[str]) -> str:
    """Return a digest of this name and these servers, in any order: 32 hexadecimal digits."""
    # Names and server ids contain no newline, so different lists never make the same text.
    text = "\n".join([cluster_name, *sorted(servers)])
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
