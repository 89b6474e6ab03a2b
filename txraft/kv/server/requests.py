"""Turns the requests of a connection into commands, queries and local replies, and adds them to its pipeline."""

from __future__ import annotations

from collections.abc import Sequence

from txraft.kv.server.connection import Session, blocked, missing_command
from txraft.kv.server.dispatch import LOCAL, SCRIPTS_ARE_OFF, queue_command, unknown_command, wrong_count
from txraft.kv.server.lines import LINES, PLAIN_WORDS, parse_plain_line
from txraft.kv.server.parser import BrokenStream, Request, split_inline
from txraft.kv.server.pipeline import SCRIPT_PREFIX, Pipeline
from txraft.kv.server.transactions import InOrder, is_script_query, sources_in, uncached_scripts
from txraft.kv.store.commands import COMMANDS, Command, Kind, WrongRequest, find_command
from txraft.kv.store.entries import LAST_OP_OF_VERSION_1
from txraft.kv.store.scripts import NAMES as SCRIPT_NAMES
from txraft.kv.store.values import Refused

_LOCAL = Kind.LOCAL  # Cached, because looking up an Enum member costs as much as a function call, on every request.


def arguments_of(session: Session, request: Request) -> list[bytes]:
    """
    Return a request's arguments, splitting it first if it is a line.

    :raises BrokenStream: the quotes are unbalanced.
    """
    if isinstance(request, list):
        return request
    return request.split(b" ", 2) if is_plain(session, request) else split_inline(request)


def is_plain(session: Session, line: bytes) -> bool:
    """Return whether a line is a raftcore request (`get`, `set` or `del`), rather than an inline Redis command."""
    return line.partition(b" ")[0] in PLAIN_WORDS and session.transaction is None


def take(session: Session, pipeline: Pipeline, requests: Sequence[Request]) -> None:
    """Add `requests` to the pipeline, stopping after a request that closes the connection."""
    for request in requests:
        try:
            if isinstance(request, list):
                _take_command(session, pipeline, request)
            elif is_plain(session, request):
                _take_plain_line(session, pipeline, request)
            elif arguments := split_inline(request):
                _take_command(session, pipeline, arguments)
        except WrongRequest as error:
            pipeline.reply(error.reply)
        except BrokenStream as error:
            pipeline.end_with(error)
        if session.is_closing:
            return


def _take_plain_line(session: Session, pipeline: Pipeline, line: bytes) -> None:
    if session.block is not None:
        pipeline.add(Kind.LOCAL, LINES, blocked(session, [line[:3]]))
        return
    try:
        kind, request = parse_plain_line(session.limits, line)
    except WrongRequest as error:
        pipeline.add(Kind.LOCAL, LINES, error.reply)
    else:
        pipeline.add(kind, LINES, request)


def _take_command(session: Session, pipeline: Pipeline, arguments: list[bytes]) -> None:
    if session.transaction is not None or session.block is not None:
        decide = blocked if session.transaction is None else queue_command
        result = decide(session, arguments)
        if result is not None:
            pipeline.reply(result)
            return
    command = COMMANDS.get(arguments[0]) or find_command(arguments[0])
    if command is None:
        pipeline.reply(missing_command(session, arguments[0]) or unknown_command(arguments))
    elif len(arguments) not in command.counts:
        pipeline.reply(wrong_count(session, command, len(arguments)))
    elif command.kind is _LOCAL:
        result = LOCAL[command.name](session, arguments)
        if isinstance(result, InOrder):
            if not result.is_read or result.scripts:
                _check_versions(session)
            pipeline.add(Kind.IN_ORDER, session.formats, result)
        else:
            pipeline.reply(result)
    else:
        request = command.handler(session.limits, arguments)
        if request[0] > LAST_OP_OF_VERSION_1 and command.kind is Kind.WRITE:
            _check_versions(session, command.since)
            if command.name in SCRIPT_NAMES:
                _take_script(session, pipeline, command, arguments, request)
                return
        pipeline.add(command.kind, session.formats, request)


def _take_script(
    session: Session, pipeline: Pipeline, command: Command, arguments: list[bytes], request: bytes
) -> None:
    """Add a script request to the pipeline: as a query if the script isn't allowed to write, or else as a command."""
    formats = session.formats
    if not session.context.allows_scripts:
        pipeline.reply(SCRIPTS_ARE_OFF)
    elif not is_script_query(session.limits.user, command.name):
        pipeline.add(Kind.WRITE, formats, request)
        pipeline.count_script()
    elif sources := uncached_scripts(session.context.machine, sources_in(command.name, arguments)):
        query = InOrder(lambda: SCRIPT_PREFIX + request, lambda result: result, is_read=True, scripts=sources)
        pipeline.add(Kind.IN_ORDER, formats, query)
    else:
        pipeline.add(Kind.READ, formats, SCRIPT_PREFIX + request)


def _check_versions(session: Session, needed: int = 2) -> None:
    """
    Check that the cluster has activated at least version `needed` of the state machine.

    :raises WrongRequest: that version isn't active yet.
    """
    machine = session.context.machine
    # A new cluster activates its version before the first command.
    if 0 < machine.version_in_force < needed:
        outdated = session.context.host.outdated_servers()
        advice = f"upgrade {', '.join(outdated)}" if outdated else "try again soon"
        text = f"ERR not supported until all servers run this version of txraft; {advice}"
        raise WrongRequest(Refused(text.encode()))
