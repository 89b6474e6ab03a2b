"""
The main program of each `raftctl dev` server: `twistd raftcore`, plus a channel to the `raftctl dev` process.

With --reload, it loads and checks the code while the old server is still running, and then waits to be told to serve.
So the code that starts is exactly the code that was checked, even if files are saved in the meantime.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import os
import signal
import sys
import threading
import traceback
from collections.abc import Iterable
from importlib.machinery import SourceFileLoader
from typing import TYPE_CHECKING, Any

import twisted.plugins
from twisted.scripts import twistd

from txraft.config.plugins import find_state_machine, id_of
from txraft.deploy.source_archive.collecting import codes_of, collect
from txraft.dev.channel import Carried, Channel, Message, Step, write_files
from txraft.dev.prompt import Prompt
from txraft.dev.watching import ImportWatch
from txraft.errors import ConfigError, TxraftError
from txraft.interfaces import IStateMachine
from txraft.machine_extras import ClassPlugin
from txraft.server.assembly import build_machine, check_new_version, make_server, read_code
from txraft.server.check_config import check_fit
from txraft.server.plan import Plan, make_plan
from txraft.server.process import debugger
from txraft.server.process.user_logging import adopt_logging
from txraft.source_check.check import require_safe
from txraft.storage.stopped import Paths
from txraft.user_code.dependencies import Source, is_secret
from txraft.user_code.ownership import TXRAFT_DIRECTORY
from txraft.util import breakpoints, development
from txraft.util.working_directory import StartDirectory

if TYPE_CHECKING:
    from txraft.dev.carry_over.cluster import CarryOver

SLOW_IMPORT_S = 5.0


def main() -> None:
    """
    Run one server of `raftctl dev`.

    The first argument is the marker of messages to that command. The second has the reload options as JSON, or null
    without `--reload`. The others go to `twistd`.
    """
    mark, order = sys.argv.pop(1), json.loads(sys.argv.pop(1))
    development.is_on = True
    channel = Channel(mark)
    debugger.make_debugger = functools.partial(Prompt, channel)
    adopt_logging()
    # This handles breakpoints during the import. The server handles later ones.
    advise = functools.cache(lambda: print(f"during the import, {breakpoints.ADVICE}", flush=True))
    breakpoints.divert(lambda frame: advise())
    if order is None:
        twistd.run()
        return
    options = twistd.ServerOptions()  # type: ignore[attr-defined]
    try:
        configs, last_copy = order.pop("configs"), order.pop("last_copy")
        step = channel.ask(Message.LOADED, *_load(channel, options, **order))
        while step and step[0] != Step.SERVE:
            carrying = _carry_over(options.subOptions, configs, last_copy)
            match step:
                case [Step.DRY_RUN]:
                    carried = carrying.dry_run()
                case [Step.CARRY_OVER, *agreed]:
                    carried = carrying.run(agreed)
                case [Step.UNDO, *fields]:
                    carried = carrying.run((), Carried(*fields))
            step = channel.ask(Message.CARRIED, *carried)
    except BaseException as error:
        channel.tell(Message.REFUSED, _explain(error))
        # The import may have started threads.
        os._exit(1)
    if not step:
        os._exit(1)
    twistd.runApp(options)


def _load(
    channel: Channel, options: Any, machine: str, checks_fit: bool, copy_to: str, import_from: str
) -> tuple[str, int, str]:
    """
    Import and check the user's code, without serving yet.

    Return a text with the code's hashes (empty without source), the class's version (0 for a plugin), and the result of
    `_deployment_requirement`.

    :param copy_to: a directory to which to copy the code's files, or empty.
    :param import_from: a directory with such a copy, to run instead of the current files; or empty.
    """
    from twisted.internet import reactor

    if import_from:
        sys.path.insert(0, import_from)
        twisted.plugins.__path__.insert(0, os.path.join(import_from, "twisted", "plugins"))
    watch = ImportWatch(functools.partial(channel.tell, Message.FILE))
    with watch:
        _import(channel, machine)
    # Turn SIGTERM into an exception, so that an import trace can remove its temporary files.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options.parseOptions()
    plan: Plan = options.subOptions.plan
    built, identity = build_machine(plan), ""
    require_safe(built)
    read_code(plan, built)
    need = _deployment_requirement(plan, built) if checks_fit else ""
    if checks_fit and not need:
        make_server(plan, reactor, machine=built)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if codes := codes_of(plan.plugin, built):
        _, source = collect(plan.plugin, codes, plan.config.machine_options)
        watch.add_source(source)
        _require_syntax(source)
        identity = f"{codes[0].fingerprint} {sorted(codes[0].dependencies.items())}"
        if copy_to:
            _copy(source, copy_to)
    if not isinstance(plan.plugin, ClassPlugin):
        return identity, 0, need
    from txraft.dev.carry_over.initial import save_initial_state
    from txraft.typed.versions.migration import version_of

    if copy_to:
        save_initial_state(plan.plugin.machine, copy_to)
    return identity, version_of(plan.plugin.machine), need


def _import(channel: Channel, machine: str) -> None:
    """Import the state machine before `twistd` reads its command line. If that is slow, report the current stack."""
    start, config_index = StartDirectory(), sys.argv.index("--config") + 1
    alarm = threading.Timer(SLOW_IMPORT_S, _tell_stack, [channel, threading.get_ident()])
    alarm.start()
    find_state_machine(machine)
    alarm.cancel()
    sys.argv[config_index] = start.locate(sys.argv[config_index])


def _deployment_requirement(plan: Plan, built: IStateMachine) -> str:
    """
    Return a phrase that names what a production deployment of this code would require, such as a migration. Return ""
    if the code is compatible with the stored data.
    """
    try:
        check_fit(plan, built)
        check_new_version(plan)
    except ConfigError as error:
        # Only a typed class raises this error.
        from txraft.typed.versions.advice import UnfitClass

        cause = error.__context__
        return f"{cause.need}; see {cause.link}" if isinstance(cause, UnfitClass) else f"a correction: {cause}"
    return ""


def _carry_over(options: Any, configs: list[str], last_copy: str) -> CarryOver:
    """
    Create the `CarryOver` that converts the cluster's data for the loaded class.

    :param configs: the path of each server's raft.conf.
    :param last_copy: the directory with the copy of the code that the data currently fits.
    """
    # Most reloads don't need these modules.
    from txraft.dev.carry_over.cluster import CarryOver
    from txraft.dev.carry_over.initial import read_initial_state

    plugin, initial = options.plan.plugin, read_initial_state(last_copy)
    found = [make_plan(path, options.overrides, plugin).config for path in configs]
    paths = [Paths(each.data_dir, each.log_file, each.core_map_file, each.snapshot_dir) for each in found]
    return CarryOver(plugin.machine, id_of(plugin), paths, initial, os.path.dirname(os.path.dirname(configs[0])))


def _require_syntax(source: Source) -> None:
    """Raise `SyntaxError` now for a broken module that isn't imported yet. A command would otherwise fail halfway."""
    for name, module in source.modules.items():
        if name not in sys.modules and module.path.endswith(".py"):
            SourceFileLoader(name, module.path).source_to_code(module.data, module.path)


def _copy(source: Source, directory: str) -> None:
    files = {each.relative_path: each.data for each in (source.modules | source.other_modules).values()}
    secrets = {each.name for each in source.files if is_secret(each.path, next(iter(source.modules.values())))}
    write_files(directory, files | {each.name: each.data for each in source.files}, secrets)


def _tell_stack(channel: Channel, thread_id: int) -> None:
    if lines := _users_lines(traceback.extract_stack(sys._current_frames()[thread_id])):
        channel.tell(Message.SLOW, lines.rstrip())


def _users_lines(stack: Iterable[traceback.FrameSummary]) -> str:
    loaders = contextlib.__file__, os.path.dirname(importlib.__file__), os.path.dirname(twisted.__file__)
    others = (TXRAFT_DIRECTORY + os.sep, "<", *loaders)
    return "".join(traceback.format_list([each for each in stack if not each.filename.startswith(others)]))


def _explain(error: BaseException) -> str:
    """Return the traceback of an error in the user's code, or else txraft's message."""
    cause = error.__cause__ or error
    lines = _users_lines(traceback.extract_tb(cause.__traceback__))
    if lines or isinstance(cause, SyntaxError) or not isinstance(error, TxraftError | SystemExit):
        return (lines + "".join(traceback.format_exception_only(cause))).rstrip()
    return str(error)
