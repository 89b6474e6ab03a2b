"""
The only way from the Raft service (layers 1 to 3) to the ready-made state machines (layer 4).

Each feature keeps its routes, commands, metrics and checks beside its own code. This module lists what the service uses
of them, and imports each name at its first use. So a plugin's server loads nothing of typed classes, and runs even if
their packages are missing. `raftctl` finds a feature's subcommands in the same way, in its table `COMMANDS`.

Import the module, and write `features.check_class(...)`. `from txraft.features import ...` would load the feature.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import sys
from typing import TYPE_CHECKING, Any

from txraft.util.exports import export_on_demand

if TYPE_CHECKING:
    from txraft.api.port import answer_standbys as answer_standbys
    from txraft.api.port import listen as listen
    from txraft.client.embedded.own_client import OwnClient as OwnClient
    from txraft.kv.options import OPTIONS as OPTIONS
    from txraft.kv.store.spelling import spell as spell
    from txraft.parts.admin.overview import Overview as Overview
    from txraft.parts.database.machine_files import HoldingForker as HoldingForker
    from txraft.parts.database.machine_files import database_service as database_service
    from txraft.parts.database.operators import tables_in_state as tables_in_state
    from txraft.parts.database.typos import check_sql as check_sql
    from txraft.typed.admin.method_counts import MethodCounts as MethodCounts
    from txraft.typed.json.json_calls import show_time as show_time
    from txraft.typed.model.machine import Machine as Machine
    from txraft.typed.model.machine import has_store as has_store
    from txraft.typed.model.machine import is_machine as is_machine
    from txraft.typed.plugin import TypedPlugin as TypedPlugin
    from txraft.typed.rehearsal import RehearsedClass as RehearsedClass
    from txraft.typed.replica.chunks import is_typed_snapshot as is_typed_snapshot
    from txraft.typed.spelling import Spelling as Spelling
    from txraft.typed.spelling import call_in as call_in
    from txraft.typed.spelling import packed_calls as packed_calls
    from txraft.typed.startup.check_class import check_class as check_class
    from txraft.typed.startup.new_version import check_new_version as check_new_version
    from txraft.typed.startup.new_version import update_advice as update_advice
    from txraft.typed.versions.scripts import may_change_fit as may_change_fit

_NAMES = {
    # The class in raft.conf, and its checks against the stored data.
    "txraft.typed.model.machine": "Machine has_store is_machine",
    "txraft.typed.plugin": "TypedPlugin",
    "txraft.typed.replica.chunks": "is_typed_snapshot",
    "txraft.typed.startup.check_class": "check_class",
    "txraft.typed.startup.new_version": "check_new_version update_advice",
    "txraft.typed.rehearsal": "RehearsedClass",
    "txraft.typed.versions.scripts": "may_change_fit",
    "txraft.parts.database.typos": "check_sql",
    # The services of a typed class's server.
    "txraft.api.port": "answer_standbys listen",
    "txraft.client.embedded.own_client": "OwnClient",
    "txraft.parts.database.machine_files": "HoldingForker database_service",
    # A typed class's metrics, and its state and entries as text.
    "txraft.parts.database.operators": "tables_in_state",
    "txraft.parts.admin.overview": "Overview",
    "txraft.typed.admin.method_counts": "MethodCounts",
    "txraft.typed.spelling": "Spelling call_in packed_calls",
    "txraft.typed.json.json_calls": "show_time",
    # The key-value store's keys, and its entries as text.
    "txraft.kv.options": "OPTIONS",
    "txraft.kv.store.spelling": "spell",
}

ROUTES = (
    "txraft.typed.admin.routes",
    "txraft.parts.database.admin.routes",
    "txraft.typed.admin.method_counts",
    "txraft.parts.admin.overview",
    "txraft.parts.jobs.admin.routes",
    "txraft.parts.locks.admin.routes",
)
"""
The modules that add their `ROUTES` to the admin API, in the order of the OpenAPI document.

The API is the same for all state machines, so a plugin's server imports these modules if it is asked for one of their
routes. They must therefore load quickly, without the model of typed classes.
"""

export_on_demand(__name__, _NAMES, as_if_imported=False)


@functools.cache
def is_installed(module: str = "txraft.typed") -> bool:
    """Return whether the package of one of txraft's modules exists. A server for plugins can do without layer 4."""
    return importlib.util.find_spec(".".join(module.split(".")[:2])) is not None


def has_typed_classes() -> bool:
    """Return whether this process may have a typed class, because it has loaded `Machine`. This imports nothing."""
    return "txraft.typed.model.machine" in sys.modules


def routes() -> list[Any]:
    """Import the modules in `ROUTES`, and return their routes."""
    return [route for name in filter(is_installed, ROUTES) for route in importlib.import_module(name).ROUTES]
