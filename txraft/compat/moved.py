"""Keeps the import paths of earlier releases working. See docs/promises.md."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

_MOVES = {
    ("txraft", "txraft.server"): "tap embedding>embedded.embedding signals>process.signals",
    ("txraft", "txraft"): "unfinished>machine_extras",
    ("txraft", "txraft.user_code"): "fingerprint libraries",
    ("txraft.server", "txraft.server.embedded"): "embedding direct own_reads loop_reactor processes stdlib_log",
    ("txraft.server", "txraft.server.process"): "signals hangs logs supervision",
    ("txraft.core", "txraft.core"): "patience>liveness",
    ("txraft.node", "txraft.server"): "collector",
    ("txraft.node.diagnosis", "txraft.node"): "meters reason",
    ("txraft.node.snapshots", "txraft.node"): "forking",
    ("txraft.node.deployments", "txraft.deploy"): (
        "deployments rollout>deployments evidence>replay.verifier kept_code>replay.replay_job reporter rules texts "
        "migrations>switch.migrations replays>replay.replays standings>statuses stopping>switch.stopping "
        "table_check>fit_check"
    ),
    ("txraft.deploy", "txraft.deploy"): "table_check>fit_check",
    ("txraft.deploy", "txraft.deploy.replay"): (
        "checksum_file checksums control_run replay_job replays same_state verifier"
    ),
    ("txraft.deploy", "txraft.deploy.switch"): "migrations plugin_relay result_codec stopping",
    ("txraft.node.replicas", "txraft.deploy.replicas"): "comparison confirmation digests rebuilding status",
    ("txraft.node", "txraft.deploy.replay"): "outcomes>checksums",
    ("txraft.storage", "txraft.deploy.replay"): "outcome_file>checksum_file",
    ("txraft.server.kept_source", "txraft.deploy.source_archive"): (
        "channel child collecting copies>archives late_imports old_files process service shadowing"
    ),
    ("txraft.server.history", "txraft.server.history"): "director>worker route>replay_plan",
    ("txraft.user_code", "txraft.user_code"): "further>dependencies places>layout survey>import_trace surveyor>tracer",
    ("txraft.admin.cli", "txraft.admin.cli"): "moments>recovery_target",
    ("txraft.admin.cli", "txraft.admin"): "tables",
    ("txraft.admin.cli", "txraft.dev"): (
        "dev>command dev_cluster>cluster dev_log>server_logs dev_reload>reloading dev_terminal>terminal"
    ),
    ("txraft.server", "txraft.dev"): "dev_server>server",
    ("txraft.user_code", "txraft.dev"): "watching",
    ("txraft.util", "txraft.dev"): "lifeline",
    ("txraft.server.carry_over", "txraft.dev.carry_over"): "cluster state values",
    ("txraft.parts.database", "txraft.dev.carry_over"): "carrying>rows",
    ("txraft.typed.snapshots", "txraft.dev.carry_over"): "classless",
    ("txraft", "txraft.net"): "open_files",
    ("txraft.server", "txraft.net"): "open_files",
    ("txraft", "txraft.sessions"): "results users passwords",
    ("txraft", "txraft.formats"): "codec framing",
    ("txraft", "txraft.util"): "clock",
    ("txraft.node", "txraft.frontend"): "logins",
    ("txraft.node", "txraft.node"): "raft_node>node peer_versions>upgrades rebirth>token_floor",
    ("txraft.node", "txraft.node.machine"): "state applier timer>timers machine_timers>timers",
    ("txraft.node", "txraft.node.members"): (
        "membership dry_run joining join_rules cluster_identity peer_disks>cluster_identity identity>cluster_identity "
        "belonging>cluster_identity"
    ),
    ("txraft.node", "txraft.node.requests"): "pending>waiters forwarding session watches",
    ("txraft.node.requests", "txraft.node.requests"): "pending>waiters lone_reads>single_reads",
    ("txraft.node", "txraft.node.snapshots"): "snapshot_taking>taking snapshot_transfer>transfer",
    ("txraft.node", "txraft.deploy.replicas"): "comparison_status>status digests rebuilding",
    ("txraft.node", "txraft.node.diagnosis"): (
        "disk_room>disk_space log_lines memory replay_watch status why timing>why"
    ),
    ("txraft.client", "txraft.typed.calls"): "wire",
    ("txraft.typed", "txraft.typed"): "invented>random_calls",
    ("txraft.typed", "txraft.typed.values"): "encoding types generics records substitutes",
    ("txraft.typed.values", "txraft.typed.values"): "derived_fields>stand_ins",
    ("txraft.typed", "txraft.typed.calls"): "packs wire narrowing arrival>round_trip",
    ("txraft.typed", "txraft.typed.model"): "machine parts hooks timers revisions transactions stores",
    ("txraft.typed", "txraft.typed.snapshots"): "image digest",
    ("txraft.typed", "txraft.typed.versions"): (
        "additions migration carrying>run_migration switching>migration_entries floor>token_floor"
    ),
    ("txraft.typed", "txraft.typed.lint"): "determinism surprises>type_warnings",
    ("txraft.typed", "txraft.typed.json"): (
        "json_calls json_schemas json_state json_types json_values description classless"
    ),
    ("txraft.admin", "txraft.admin.operations"): "application coordination entries method_counts sql watching",
    ("txraft.admin", "txraft.admin.client"): "asking failover encrypted_http",
    ("txraft.server", "txraft.server"): "fit>check_config",
    ("txraft.config", "txraft"): "values>config_values",
    ("txraft.parts", "txraft.parts.jobs"): "working",
    ("txraft.parts", "txraft.parts.locks"): "holding",
    ("txraft.parts", "txraft.parts.schedule"): "cron",
    ("txraft.kv", "txraft.kv.store"): (
        "access calls commands deadlines decimals expiry fields>entries glob hashes machine objects resp sandbox "
        "scripts sets snapshots sorted_sets strings values"
    ),
    ("txraft.kv", "txraft.kv.server"): "connection notifications server_info>info service transactions",
    ("txraft.testing", "txraft.testing.world"): (
        "clock cluster disk disk_files>disk forker>server network server transfers writer"
    ),
    ("txraft.testing", "txraft.testing.faults"): ("damage forgeries snapshot_faults>kinds schedule profiles"),
    ("txraft.testing", "txraft.testing.workloads"): (
        "workload registers leases>registers session_clients machines recording operators"
    ),
    ("txraft.testing", "txraft.testing.checks"): (
        "arrivals>endings endings forgetting>compaction history linearizability models replays "
        "machine_truth open_requests replicas snapshot_truth partial_truth>snapshot_truth "
        "store_truth segment_truth>store_truth session_truth>store_truth time_truth"
    ),
    ("txraft.core", "txraft.testing.checks"): "invariants",
}
"""For each pair of an old and a new package, the modules that moved. `old>new` marks a module that was also renamed."""

MOVED = {
    f"{old}.{name.partition('>')[0]}": f"{new}.{name.rpartition('>')[2]}"
    for (old, new), names in _MOVES.items()
    for name in names.split()
} | {"txraft.images": "txraft.interfaces"}
"""Maps each old module path to its current path."""

_OLD_PACKAGES = (
    "txraft.node.deployments",
    "txraft.node.replicas",
    "txraft.server.kept_source",
    "txraft.server.carry_over",
)
"""Packages whose modules have all moved. Each is imported as an empty package, so that no file is loaded twice."""

_SPLITS = {
    "txraft.node.replicas": "txraft.deploy.replicas.comparison",
    "txraft.node.requests.pending": "txraft.node.requests.proposals txraft.node.requests.reads",
    "txraft.tap": "txraft.server.plan txraft.server.assembly",
    "txraft.kv.access": "txraft.kv.server.auth",
    "txraft.kv.commands": "txraft.kv.server.dispatch",
    "txraft.kv.connection": "txraft.kv.store.commands",
    "txraft.kv.machine": "txraft.kv.store.entries",
    "txraft.kv.resp": "txraft.kv.server.parser txraft.kv.server.lines",
}
"""
For an old module path, the modules that now hold some of its names. They are linked only if the old path is imported.
"""


class Finder:
    """
    An import hook that makes an old module path an alias of the current module. It only sees paths that have no file.
    """

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in MOVED and name not in _OLD_PACKAGES:
            return None
        return ModuleSpec(name, self, is_package=name in _OLD_PACKAGES)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python make an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        if old in MOVED:
            sys.modules[old] = importlib.import_module(MOVED[old])
        if old in _SPLITS:
            also_has_names_of(MOVED.get(old, old), *_SPLITS[old].split())


def also_has_names_of(module: str, *others: str) -> None:
    """Keep the names that moved from `module` to `others` accessible through `module`. `others` are imported lazily."""
    is_package = hasattr(sys.modules[module], "__path__")

    def find(name: str) -> object:
        # `from package import submodule` asks for an attribute first.
        if not name.startswith("__") and not (is_package and importlib.util.find_spec(f"{module}.{name}")):
            for other in map(importlib.import_module, others):
                if name in vars(other):
                    return vars(other)[name]
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    vars(sys.modules[module])["__getattr__"] = find
