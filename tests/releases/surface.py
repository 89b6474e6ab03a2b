"""
Lists what the manual teaches: the API reference's names with their signatures, and flags, keys, routes and JSON fields.

    python -m tests.releases.surface > tests/releases/surface.txt

Run that for a release, and after a deliberate removal. A line that disappears needs an upgrade step in the changelog.
"""

from __future__ import annotations

import argparse
import enum
import fnmatch
import importlib
import inspect
import pathlib
import re
from collections.abc import Iterator
from unittest import mock

from zope.interface.interface import InterfaceClass, Method

import txraft
from txraft.admin.http import api
from txraft.config.reference import render_reference
from txraft.server.tap import Options

ROOT = pathlib.Path(txraft.__file__).parents[1]


def surface() -> list[str]:
    """Return a line for each public name, flag, key, route and field."""
    return sorted({*_python(), *_flags(), *_keys(), *_http()})


# -- Python


def _python() -> Iterator[str]:
    text = "\n".join(page.read_text() for page in (ROOT / "docs").rglob("*.rst"))
    listed = re.findall(r"^\.\. public:: (\S+)(.*(?:\n +\w.*)*)", text, re.MULTILINE)
    internal = " ".join(re.findall(r":without:(.*(?:\n +\w.*)*)", text)).split()
    for path, names in [*listed, ("txraft", "__version__")]:
        module = importlib.import_module(path)
        for name in names.split() or getattr(module, "__all__", None) or _defined_in(module):
            for line in _describe(f"{path}:{name}", getattr(module, name)):
                member = line.partition(":")[2].partition("(")[0]
                if f"{member}.__init__" in internal:
                    yield line.partition("(")[0]
                elif not any(fnmatch.fnmatchcase(member, pattern) for pattern in internal):
                    yield line


def _defined_in(module) -> list[str]:
    names = (name for name in vars(module) if not name.startswith("_"))
    return [name for name in names if getattr(getattr(module, name), "__module__", "") == module.__name__]


def _describe(name: str, value: object) -> Iterator[str]:
    """Yield the lines for a public name, and for its members."""
    if isinstance(value, InterfaceClass):
        yield f"python {name}"
        for member, found in value.namesAndDescriptions():
            yield f"python {name}.{member}" + (_of_interface(found) if isinstance(found, Method) else "")
    elif isinstance(value, type):
        yield from _of_class(name, value)
    else:
        yield f"python {name}" + (_signature(value) if inspect.isfunction(value) else "")


def _of_class(name: str, value: type) -> Iterator[str]:
    has_init = inspect.isfunction(value.__init__) and not issubclass(value, enum.Enum)
    yield f"python {name}" + (_signature(value.__init__, skip=1) if has_init else "")
    ours = [base for base in value.__mro__ if base.__module__.startswith("txraft")]
    if issubclass(value, BaseException):
        yield from (f"base {name} {base.__name__}" for base in value.__mro__[1:-2] if base.__name__[0] != "_")
    for base in ours:
        # Attributes of instances count if they are documented.
        documented = re.findall(r'[:@]ivar (\w+):|self\.(\w+).* = .*\n +"""', _source(base))
        for member in {*vars(base), *map("".join, documented)}:
            if not member.startswith(("_", "txraft_")):
                found = inspect.getattr_static(value, member, None)
                yield f"python {name}.{member}" + (_signature(found, skip=1) if inspect.isfunction(found) else "")


def _source(value: type) -> str:
    try:
        return inspect.getsource(value)
    except OSError:
        return value.__doc__ or ""


def _of_interface(method: Method) -> str:
    return f"({', '.join(name + '=' * (name in method.optional) for name in method.positional)})"


def _signature(function, skip: int = 0) -> str:
    """Return the parameters without their annotations. `=` marks an optional one."""
    parameters = [*inspect.signature(function).parameters.values()][skip:]
    bare = [p.replace(annotation=p.empty, default=p.empty if p.default is p.empty else ...) for p in parameters]
    return str(inspect.Signature(bare)).replace("=Ellipsis", "=")


# -- the command line and raft.conf


class _Parsed(BaseException):
    pass


def _parser(path: str, arguments: list[str]) -> argparse.ArgumentParser:
    def stop(parser, *arguments, **keywords):
        raise _Parsed(parser)

    try:
        with mock.patch.object(argparse.ArgumentParser, "parse_known_args", stop):
            importlib.import_module(path).main(arguments)
    except _Parsed as parsed:
        return parsed.args[0]


def _flags() -> Iterator[str]:
    for program, path in re.findall(r"(\w+) = (txraft\S+):main", (ROOT / "setup.cfg").read_text()):
        # raftctl declares the arguments of a command only if that command is named.
        for line in _of_parser(program, _parser(path, [])):
            yield from _of_parser(program, _parser(path, line.split()[2:3]))
    options = Options()
    yield from (f"flag twistd raftcore --{name.rstrip('=')}" for name in options.longOpt)
    yield from (f"flag twistd raftcore -{letter}" for letter in options.shortOpt.replace(":", ""))


def _of_parser(command: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    yield f"flag {command}"
    for action in parser._actions:
        yield from (f"flag {command} {flag}" for flag in action.option_strings if flag not in ("-h", "--help"))
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                yield from _of_parser(f"{command} {name}", child)
        elif action.choices:
            flag = action.option_strings[-1:]
            yield from (" ".join(["flag", command, *flag, str(choice)]) for choice in action.choices)


def _keys() -> Iterator[str]:
    """The reference has every key. Another test sees to that."""
    return (f"key {key}" for key in re.findall(r"^#?(\w+)=", render_reference(), re.MULTILINE))


# -- HTTP


def _http() -> Iterator[str]:
    """The tests of the admin port check that each answer fits the OpenAPI document."""
    document = api.document()
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            route = f"route {method.upper()} {path}"
            yield route
            yield from (f"{route} ?{parameter['name']}" for parameter in operation.get("parameters", ()))
            bodies = {"takes": operation.get("requestBody", {}), "gives": operation["responses"].get("200", {})}
            for word, body in bodies.items():
                schema = body.get("content", {}).get("application/json", {}).get("schema", {})
                yield from (f"{route} {word} {field}" for field in _fields(schema, document))


def _fields(schema: dict, document: dict) -> Iterator[str]:
    if "$ref" in schema:
        schema = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    for name, inner in schema.get("properties", {}).items():
        yield name
        yield from (f"{name}.{field}" for field in _fields(inner, document))
    for inner in [schema.get("items"), *schema.get("anyOf", ()), *schema.get("oneOf", ())]:
        yield from _fields(inner, document) if inner else ()


if __name__ == "__main__":
    print(*surface(), sep="\n")
