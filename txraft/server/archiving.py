"""Connects a server's node to its source archives."""

from __future__ import annotations

import glob
import math
from typing import Any

import msgspec
from twisted.application.service import Service
from twisted.internet.defer import Deferred

from txraft import reason_codes
from txraft.admin.operations.entries import call_in
from txraft.deploy.replay.control_run import setup_of
from txraft.deploy.rules.own_code import wants_protection
from txraft.deploy.source_archive import archives
from txraft.deploy.source_archive.collecting import codes_of, collect, keyed_code
from txraft.deploy.source_archive.late_imports import LateImports
from txraft.deploy.source_archive.service import SourceArchive
from txraft.errors import Stopped
from txraft.interfaces import IComparedMachine, IStateMachine
from txraft.machine_extras import extras_of
from txraft.node import RaftNode
from txraft.node.reason import Reason
from txraft.server.plan import Plan
from txraft.storage.history import History


def set_up_source_archives(
    plan: Plan, machine: IStateMachine, node: RaftNode, reactor: Any, history: History
) -> tuple[list[Service], ...]:
    """Set up the node's source archives. Return two lists: the services to start before the node, and after it."""
    node.deployments.is_wanted = wants_protection(plan.plugin, machine)
    node.timed_start.allow_skipping(glob.glob("*", root_dir=plan.config.snapshot_dir))
    describe = call_in if extras_of(machine).running_class is not None else lambda kind, data: None
    if not (codes := codes_of(plan.plugin, machine)):
        # Create the service even without code to archive. If this version of the plugin is no longer protected, the
        # server may still need an older source archive to replay the commands of the previous, protected version.
        node.kept_code = service = SourceArchive(reactor, plan.config, b"", {}, lambda: node.failure is None, describe)
        _include_in_purges(service, node)
        return [], [service]
    manifest, source = collect(plan.plugin, codes, plan.config.machine_options)
    if not IComparedMachine.providedBy(machine):
        manifest = msgspec.structs.replace(manifest, setup=setup_of(machine, codes[0].modules))
    data = archives.pack(manifest, (source.modules | source.other_modules).values(), source.files)
    service = SourceArchive(reactor, plan.config, data, manifest.sources, lambda: node.failure is None, describe)
    _include_in_purges(service, node)
    service.retire = lambda path: history.keep_copy(path, node.snapshots.newest_index)
    node.kept_code, node.keyed_code = service, keyed_code(plan.plugin, codes, plan.config.machine_options)
    warnings = [Reason(reason_codes.COPY_INCOMPLETE, f"{each}.", grace_s=math.inf) for each in source.warnings]
    if source.failure:
        sentence = (
            f"The source archive of this code can't run: {source.failure}. Make the state machine importable in a new "
            "Python process. Until then, keep the old files when you deploy, in case of a crash; see "
            "docs/deploy-reference.md#if-the-source-archive-cant-run."
        )
        private = source.failure if manifest.machine else ""
        warnings.append(Reason(reason_codes.COPY_CANNOT_RUN, sentence, grace_s=math.inf, private=private))
    service.warnings = warnings
    node.checks.append(lambda: warnings)
    return [LateImports(source)], [service]


def _include_in_purges(service: SourceArchive, node: RaftNode) -> None:
    """
    Make a purge also delete old source archives.

    They are deleted before the history is cleared, so that no archive can be moved into the history afterwards.
    """
    clear_history = node.purger.erase_history

    async def purge() -> None:
        if node.raft is None or node.failure is not None or not service.running:
            raise Stopped("this server is not running")
        await service.purge(node.replays.codes_needed(node.raft))
        await clear_history()

    node.purger.erase_history = lambda: Deferred.fromCoroutine(purge())
