"""
The private names of Python and of libraries that txraft uses. Any release of theirs may remove one without a warning.

Use a public name if one does the job. Otherwise add a row here, with the reason.
"""

from __future__ import annotations

import ast
import asyncio
import functools
import importlib
import inspect
import multiprocessing.spawn
import pathlib
import pkgutil
import re
import sys
from collections import namedtuple
from collections.abc import Iterator
from enum import Flag
from importlib.machinery import ModuleSpec
from types import SimpleNamespace

import attrs
import pydantic
import pytest
from OpenSSL import SSL
from treq.client import HTTPClient
from twisted.conch.manhole import ManholeInterpreter
from twisted.web.client import Agent

ROOT = pathlib.Path(__file__).parents[2]

DOCUMENTED = {
    "os:_exit": "ends a child without the parent's cleanup",
    "sys:_getframe": "finds the caller",
    "sys:_current_frames": "shows where another thread hangs",
    "_thread:start_new_thread": "a thread that neither gevent nor `threading` knows",
    "_thread:allocate_lock": "the lock that gevent has replaced",
    "ast:AST._fields": "the fingerprint walks all fields of a node",
    **{f"row:{name}": "named tuples" for name in ("_fields", "_field_defaults", "_asdict", "_replace")},
    **{f"member:{name}": "an enum may override `name` and `value`" for name in ("_name_", "_value_")},
    "enum:Enum._generate_next_value_": "an enum that overrides it has values that its source doesn't show",
    "enum:Flag._missing_": "makes a combination of flags without the user's override",
}
UNDOCUMENTED = {
    "_thread:RLock": "a lock that gevent doesn't replace",
    "_socket:socket": "a socket that gevent doesn't replace",
    "gevent.hub:_get_hub": "whether a thread has greenlets; the fallback, `get_hub`, makes a hub",
    "_io:open": "the import system opens files with it, and a replay redirects that",
    "importlib._bootstrap_external:_os": "Python's finders must see the archived files",
    "importlib._bootstrap:_handle_fromlist": "a frame of this name means `from x import y`",
    "importlib._bootstrap:_load_unlocked": "a frame of this name means an import, and not a load by path",
    "spec:_initializing": "whether a module's import still runs",
    "glob:_StringGlobber": "Python 3.13 binds `os.scandir` there, which a replay redirects",
    "subprocess:_args_from_interpreter_flags": "a child needs the server's flags, since -O changes results",
    "spawning:_inheriting": "tells a child that still imports the program from a second instance",
    "process:_target": "tells a pool's worker from a web server's",
    "runner:_interrupt_count": "tells Ctrl-C from another cancellation",
    "flags:_value2member_map_": "finds a known combination of flags without the user's `_missing_`",
    "hashed:_attrs_cached_hash": "a cached hash is no part of a value",
    "url:_url": "a stored URL is rebuilt without validation, so that an update of pydantic can't refuse it",
    "attr._make:_CountingAttr": "the class of `attrs.field()`, for advice in an error",
    "twisted.application.internet:StreamServerEndpointService._raiseSynchronously": (
        "a plugin's port in use ends the start; txraft only sets it, so without it the error is merely logged"
    ),
    "twisted.internet.base:ReactorBase._registerAsIOThread": "an embedded reactor isn't the process's I/O thread",
    "asyncio_reactor:_asyncioEventloop": "restores the clock in the loop's next turn",
    "twisted.internet.tcp:Port._shouldShutdown": "frees an adopted port although forked children have it",
    "descriptor:_tempDataLen": "whether writes are pending; if none is, a message goes out at once",
    "twisted.logger:globalLogBeginner._temporaryObserver": "whether the log is open",
    "twisted.logger:globalLogPublisher._observers": "lists and replaces the log's observers",
    "twisted.conch.manhole:ManholeInterpreter._ebDisplayDeferred": "shows a failure in one line",
    "treq_client:_agent": "`AdminClient` sends two requests on one connection, with a copy of the caller's client",
    "agent:_pool": "that copy needs a pool of its own",
    "interpreter:_pendingDeferreds": "that method must forget the Deferred",
    **{
        f"tls_connection:{name}": "`net.records` calls OpenSSL directly, and falls back to pyOpenSSL without these"
        for name in ("_ssl", "_into_ssl", "_from_ssl", "_raise_ssl_error")
    },
    **{
        f"twisted.conch.ssh.{owner}._log": "keeps conch's lines below WARNING out of the log"
        for owner in (
            "channel:SSHChannel",
            "connection:SSHConnection",
            "factory:SSHFactory",
            "transport:SSHServerTransport",
            "userauth:SSHUserAuthServer",
        )
    },
}
"""Each key is a module or one of `samples()`, and the path from there."""

NO_USES = {"_rowid_", "_pytest", "_pydevd_bundle", "_IF_", "_metadata", "_keep_empty"}
"""
Texts that the scan would take for uses: a column of SQLite, tools that txraft recognizes, a part of opcodes, and slots
that a result may have or not.
"""

OWN = {
    *("_about_servers", "_carry_out", "_ends_idle_workers", "_for_goodbye", "_jobs", "_locks", "_loop", "_main_loop"),
    *("_events", "_last", "_position", "_raise_counters", "_send", "_turns", "_wait"),
}
"""Names of txraft that a module uses without importing the module that defines them."""


@functools.cache
def samples() -> dict[str, object]:
    """Objects for the names that only instances have."""
    from twisted.internet.abstract import FileDescriptor
    from twisted.internet.asyncioreactor import AsyncioSelectorReactor

    class WithoutWaker(AsyncioSelectorReactor):
        def installWaker(self):
            pass

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        reactor = WithoutWaker(runner.get_loop())
    flags = Flag("Flags", "a")
    spec: ModuleSpec = sys.modules["txraft"].__spec__
    return {
        "row": namedtuple("Row", "a"),
        "flags": flags,
        "member": flags.a,
        "spec": spec,
        "process": multiprocessing.Process(),
        # The attribute exists only while this function runs.
        "spawning": SimpleNamespace(**dict.fromkeys(multiprocessing.spawn._main.__code__.co_names)),
        "runner": runner,
        "url": pydantic.AnyUrl("https://example.com"),
        "hashed": attrs.make_class("Hashed", [], frozen=True, unsafe_hash=True, cache_hash=True)(),
        "asyncio_reactor": reactor,
        "descriptor": FileDescriptor(reactor),
        "treq_client": HTTPClient(Agent(reactor)),
        "agent": Agent(reactor),
        "tls_connection": SSL.Connection(SSL.Context(SSL.TLS_METHOD)),
        "interpreter": ManholeInterpreter(None),
    }


@pytest.mark.parametrize("name", DOCUMENTED | UNDOCUMENTED)
def test_a_private_name_still_exists(name):
    if name == "glob:_StringGlobber" and sys.version_info[:2] != (3, 13):
        pytest.skip("only Python 3.13 needs it")
    home, path, parameter = re.fullmatch(r"(.*):([\w.]*)\(?(\w*)\)?", name).groups()
    if home.startswith("gevent"):
        pytest.importorskip("gevent")
    owner = samples()[home] if home in samples() else importlib.import_module(home)
    found = functools.reduce(getattr, path.split("."), owner)
    assert not parameter or parameter in inspect.signature(found).parameters


@pytest.mark.gate
def test_the_source_uses_exactly_the_listed_names():
    paths = [*ROOT.glob("txraft/**/*.py"), *ROOT.glob("twisted/plugins/*.py")]
    sources = {module_name(each): each.read_text("utf-8") for each in paths if "_proto" not in each.parts}
    used = foreign_names(sources)
    listed = {each for name in DOCUMENTED | UNDOCUMENTED for each in re.findall(r"\b_\w+", name)}
    unlisted = {name: places for name, places in used.items() if name not in listed | NO_USES | OWN}
    assert not unlisted, f"{unlisted}: use a public name, or add a row; a name of txraft itself belongs in OWN"
    # Only this file names the two modules.
    assert listed - used.keys() == {"_bootstrap", "_make"}


@pytest.mark.parametrize(
    "source",
    [
        "channel._path",
        "getattr(channel, '_path', None)",
        "vars(channel)['_path'] = 1",
        "import os._path",
        "from os import _path",
        "react(_path=1)",
        "import os\n_path = 1\nos._path",
    ],
)
def test_the_scan_finds_a_use_although_another_module_has_that_name(source):
    assert foreign_names({"txraft.a": source, "txraft.b": "_path = 1"}) == {"_path": {"txraft.a"}}


def test_the_scan_finds_an_override():
    source = "from twisted.web import http\nclass Own(http.HTTPChannel):\n def _send100Continue(self): self._own = 1"
    assert foreign_names({"txraft.a": source}) == {"_send100Continue": {"txraft.a"}}


# -- the scan


def module_name(path: pathlib.Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def is_private(name: str) -> bool:
    return bool(re.fullmatch(r"_[a-zA-Z]\w*", name)) and not name.lower().startswith("_txraft")


def foreign_names(sources: dict[str, str]) -> dict[str, set[str]]:
    """
    Return each private name that isn't txraft's own, with the modules that use it.

    The scan knows no types. So a name counts as txraft's if the module defines it, or a module that it imports does.
    """
    defined, scanned = {}, {}
    for module, text in sources.items():
        nodes = [*ast.walk(ast.parse(text))]
        imports = dict(imports_in(nodes))
        foreign = {name: origin for name, origin in imports.items() if not origin.startswith("txraft")}
        near = {module, *imports.values(), *(name.rpartition(".")[0] for name in imports.values())}
        defined[module] = {*definitions(nodes)}
        scanned[module] = near, {*mentions(nodes)}, {*certain_uses(nodes, foreign)}
    found: dict[str, set[str]] = {}
    for module, (near, mentioned, certain) in scanned.items():
        for name in filter(is_private, mentioned.difference(*(defined.get(each, ()) for each in near)) | certain):
            found.setdefault(name, set()).add(module)
    return found


def imports_in(nodes: list[ast.AST]) -> Iterator[tuple[str, str]]:
    """Yield the local and the full name of all that is imported."""
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            yield from ((each.asname or each.name, prefix + each.name) for each in node.names)


def definitions(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case (
                ast.FunctionDef(name)
                | ast.AsyncFunctionDef(name)
                | ast.ClassDef(name)
                | ast.Name(name, ast.Store())
                | ast.Attribute(ast.Name("self" | "cls"), name, ast.Store())
            ):
                yield name


def mentions(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield the names of attributes and keywords, and each text that may be a name. Suffixes are left out."""
    suffixes = set()
    for node in nodes:
        match node:
            case ast.JoinedStr(parts) | ast.Call(ast.Attribute(attr="endswith" | "removesuffix"), parts):
                suffixes.update(parts)
            case ast.Attribute(attr=name) | ast.keyword(str(name)):
                yield name
            case ast.Constant(str(text)) if node not in suffixes and re.fullmatch(r"[\w.]+", text):
                yield from text.split(".")


def certain_uses(nodes: list[ast.AST], foreign: dict[str, str]) -> Iterator[str]:
    """Yield foreign imports, their attributes, and the names that a class shares with its foreign base classes."""
    yield from (step for name in foreign.values() for step in name.split("."))
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name(owner), name) if owner in foreign:
                yield name
            case ast.ClassDef(bases=bases):
                for owner, dot, rest in (ast.unparse(each).partition("[")[0].partition(".") for each in bases):
                    if owner in foreign:
                        base = pkgutil.resolve_name(foreign[owner] + dot + rest)
                        yield from {*definitions([*ast.walk(node)])} & {*dir(base)}
