"""The rows of tests/pitfalls.md that the simulation tests only in part, or not at all, and why."""

IN_PART = {
    "S02": "tests/core/test_core_snapshots.py tests the rule for a single server",
    "S03": "machines only grow in the simulation; tests/node/test_restoring.py tests a newer snapshot that arrives "
    "while a server is restoring its own",
    "S06": "tests/net/test_snapshot_links.py tests the frames and windows of a real connection",
    "S08": "a simulated child process finishes at once; tests/node/test_forking.py and tests/node/test_many_forks.py "
    "test that a real one sees the memory at the time of the fork, what it inherits, and what happens if it hangs",
    "S11": "tests/storage/test_snapshot_file.py damages each byte of a file",
    "S12": "a simulated fork takes no time; tests/node/test_taking.py tests slices and chunks, and "
    "benchmarks/state/pauses.py measures how long a fork takes",
    "S14": "tests/storage/test_snapshot_store.py and tests/storage/test_compaction.py test a crash and a failure at "
    "each system call",
}
"""By row: the part that the simulation can't test, and where it is tested."""

_SOCKETS = "the simulated network delivers whole frames between txraft servers, without sockets"
_FILES = "needs files from another release or changed by hand, which unit tests make"
_PROCESS = "a property of the process and its code, not of the messages between servers"

OUTSIDE = {
    "E06": "candidates ask voters only, and removed servers rarely ask others; the mutant of this row counts learners, "
    "and tests/node/test_cluster_hardship.py has such a server",
    "R11": "txraft never sends such entries, and the simulation has no other servers",
    "M12": "simulated operators call functions, and messages of a removed server are dropped because it needs a new "
    "handshake; tests/net/test_peer_identity.py tests this on real links",
    "M17": "servers are recovered and restored while they are stopped; unit tests do both, also with removed servers",
    "M21": "needs a founder that never ran, its removal, and another founder with an empty disk, all at once; "
    "few seeds reach this case, see tests/node/test_removals.py",
    "M24": "servers are recovered and restored while they are stopped; see tests/parts/test_floor.py",
    "S16": "simulated operators don't purge; see tests/storage/test_purge.py and tests/admin/test_purge_command.py",
    "C05": "the gate's seeds have no situation for this; tests/node/test_read_lease.py runs the profile read-leases",
    "C06": "the gate's seeds have no situation for this; tests/node/test_read_lease.py runs the profile read-leases",
    "C11": "a forwarded request makes one hop, so no loop can be reached; tests/node/test_forwarding.py tests "
    "late and repeated replies",
    "C13": "simulated clients don't watch; tests/node/test_watches.py and tests/client test watches",
    "D05": "unit tests flip a bit in each field of a record; the simulation can't choose the field",
    "D07": _FILES,
    "D12": _PROCESS,
    "D16": "the simulated writer runs its jobs in order; row D01 covers how it reports a failure",
    "D17": "no machine keeps its state on disk",
    "D18": "a running server doesn't read its log; row D03 covers a restart",
    "D20": _FILES,
    "D22": "needs an earlier copy of a disk; tests/node/test_old_copies.py starts servers from one",
    "D23": "the servers of a profile keep no history; see tests/storage/test_history.py",
    "D24": "concerns the pipes and files of `raftctl`; see tests/admin/test_backup.py",
    **dict.fromkeys([f"N{number:02}" for number in range(1, 16)], _SOCKETS),
    "N16": "the servers of a profile have no typed port; tests/frontend/test_overload.py simulates one under faults",
    "N17": "the simulated network has no TLS; tests/net/test_records.py sends real records",
    **dict.fromkeys(["T03", "T04", "T05", "T06", "T07", "T09", "T10", "T12", "T13", "T14", "T15"], _PROCESS),
    **dict.fromkeys(["T16", "T17", "T18"], "users are for clients; the tests called test_*users.py have some"),
    **dict.fromkeys(["T19", "T20", "T21", "T22"], "simulated states never differ; test_replicas.py makes them"),
    "T23": "the servers of a profile have one code; tests/deploy/test_deployments.py changes it under faults",
}
"""By row: why the simulation can't test it."""
