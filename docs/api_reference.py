"""
The `public` directive: documents the public names of a module, from its source.

    .. public:: txraft.errors
    .. public:: txraft.node RaftNode Session
       :without: RaftNode.fail_with Session.__init__

These are warnings, which fail `make docs`: a public name without a docstring, and a class of txraft that a listed
signature needs, but that isn't listed itself.

This reads the syntax tree, where a zope interface looks like any other class. The libraries get interfaces wrong, and
those are most of what users implement. repoze.sphinx.autointerface 1.1 loses their type annotations. sphinx-autoapi 3.9
drops the first argument of each method, and the texts of attributes.
"""

from __future__ import annotations

import ast
import contextlib
import copy
import fnmatch
import functools
import json
import pathlib
import re
import textwrap
from collections.abc import Iterator, Sequence

from docutils import nodes
from docutils.parsers.rst import directives
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util import logging
from sphinx.util.docutils import SphinxDirective
from sphinx.util.nodes import make_refnode

ROOT = pathlib.Path(__file__).parents[1]
DATA_CLASSES = ("frozen", "define", "dataclass", "Struct", "NamedTuple")
"""Decorators and bases: the arguments of such a class are its fields."""
PROPERTIES = {"property", "cached_property", "functools.cached_property", "_of_entry"}
"""Decorators: such a method is read like an attribute."""
SHOWN_AS_BASE = {"RaftNode"}
"""Classes whose base is private, and has all of their public members."""

logger = logging.getLogger(__name__)

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef | ast.Assign | ast.AnnAssign


LISTED: set[Definition] = set()
NEEDED: dict[ast.ClassDef, str] = {}
"""The classes of txraft in the listed signatures, each with a file that uses it."""


class Public(SphinxDirective):
    """
    `.. public:: MODULE [NAME ...]`: these names, or all public ones.

    `:with-module:` also shows the module's docstring. `:without: CLASS.MEMBER ...` leaves out internal members;
    a name may be a pattern, as in a shell.
    """

    required_arguments = 1
    optional_arguments = 1
    final_argument_whitespace = True
    option_spec = {"with-module": directives.flag, "without": str.split}

    def run(self) -> list[nodes.Node]:
        module_name, *names = " ".join(self.arguments).split()
        path = find_module(module_name)
        self.env.note_dependency(str(path))
        lines = [f".. py:currentmodule:: {module_name}", ""]
        if "with-module" in self.options:
            lines += to_rst(docstring(parsed(path), module_name, path))
        for name in names or public_names(parsed(path)):
            source, definition = find_definition(name, path)
            self.env.note_dependency(str(source))
            if definition not in LISTED:
                LISTED.add(definition)
                lines += render(definition, name, source, self.options.get("without", ()))
        return self.parse_text_to_nodes("\n".join(lines))


@functools.cache
def parsed(path: pathlib.Path) -> ast.Module:
    return ast.parse(path.read_text())


def find_module(name: str) -> pathlib.Path:
    """Return the file of a module or package."""
    path = ROOT.joinpath(*name.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


def public_names(tree: ast.Module) -> list[str]:
    """Return what `__all__` lists, else classes, functions and documented constants without an underscore."""
    for node in tree.body:
        if isinstance(node, ast.Assign) and name_of(node) == "__all__":
            return list(ast.literal_eval(node.value))
    return [name for name, node, text in definitions(tree) if not isinstance(node, ast.Assign | ast.AnnAssign) or text]


def find_definition(name: str, path: pathlib.Path) -> tuple[pathlib.Path, Definition]:
    """Return the definition of `name` and its file, also if the module at `path` only imports it."""
    for node in parsed(path).body:
        if name_of(node) == name and not is_overload(node):
            return path, node
    for node in ast.walk(parsed(path)):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("txraft"):
            for alias in node.names:
                if name == (alias.asname or alias.name):
                    return find_definition(alias.name, find_module(node.module))
    raise ValueError(f"{path}: no definition of {name}")


def is_overload(node: ast.stmt) -> bool:
    return "overload" in map(ast.unparse, getattr(node, "decorator_list", ()))


class Annotations(ast.NodeTransformer):
    """Writes out the type aliases in an annotation of the module at `path`, and notes the classes that it needs."""

    def __init__(self, path: pathlib.Path, inside: tuple[str, ...] = ()) -> None:
        self._path, self._inside = path, inside

    def of(self, annotation: ast.expr) -> ast.expr:
        return self.visit(ast.parse(ast.unparse(annotation), mode="eval").body)

    def visit_Name(self, node: ast.Name) -> ast.expr:
        try:
            source, found = find_definition(node.id, self._path)
        except ValueError:  # Not ours.
            return node
        if isinstance(found, ast.ClassDef):
            NEEDED[found] = f"{self._path}: {node.id} of {source.relative_to(ROOT)}"
        elif found not in LISTED and isinstance(found.value, ast.Subscript | ast.BinOp) and node.id not in self._inside:
            return Annotations(source, (*self._inside, node.id)).of(found.value)
        return node


def definitions(parent: ast.Module | ast.ClassDef) -> Iterator[tuple[str, Definition, str]]:
    """Yield name, node and docstring of each public definition; that of a variable is the string below it."""
    for node, below in zip(parent.body, [*parent.body[1:], None], strict=True):
        name = name_of(node)
        if not name or name.startswith("_") or is_overload(node):
            continue
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            yield name, node, ast.get_docstring(node) or ""
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            text = string_in(below.value) if isinstance(below, ast.Expr) else ""
            yield name, node, text or attribute_text(node)


def name_of(node: ast.stmt) -> str:
    """Return the name that a statement defines, or an empty string."""
    if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
        return node.name
    target = node.targets[0] if isinstance(node, ast.Assign) else getattr(node, "target", None)
    return target.id if isinstance(target, ast.Name) else ""


def string_in(node: ast.expr | None) -> str:
    return textwrap.dedent(node.value).strip() if isinstance(node, ast.Constant) and type(node.value) is str else ""


def attribute_text(node: ast.Assign | ast.AnnAssign) -> str:
    """Return the text of a zope `Attribute("...")`, or an empty string."""
    call = node.value
    return string_in(call.args[0]) if isinstance(call, ast.Call) and ast.unparse(call.func) == "Attribute" else ""


def docstring(node: ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef, name: str, path: object) -> str:
    text = ast.get_docstring(node)
    if not text:
        logger.warning("%s has no docstring", name, location=f"{path}:{getattr(node, 'lineno', 1)}")
    return text or ""


def render(node: Definition, name: str, path: pathlib.Path, without: Sequence[str]) -> list[str]:
    """Return the reStructuredText for a module's class, function or constant."""
    if isinstance(node, ast.ClassDef):
        return render_class(node, path, without)
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return describe("function", f"{name}{signature(node, path)}", docstring(node, name, path))
    [text] = [text for found, found_node, text in definitions(parsed(path)) if found_node is node]
    return describe("data", name, text)


def inherited_names(node: ast.ClassDef, path: pathlib.Path) -> set[str]:
    """Return the public names that the bases and interfaces of a class have explained already."""
    implemented = [decorator for decorator in node.decorator_list if ast.unparse(decorator).startswith("implementer(")]
    parents = [*node.bases, *(argument for call in implemented for argument in call.args)]
    names: set[str] = set()
    for parent in map(ast.unparse, parents):
        with contextlib.suppress(ValueError):  # Not ours, such as Exception.
            _, found = find_definition(parent, path)
            names |= {name for name, _, text in definitions(found) if text}
    return names


def render_class(node: ast.ClassDef, path: pathlib.Path, without: Sequence[str]) -> list[str]:
    def is_internal(member: str) -> bool:
        return any(fnmatch.fnmatchcase(f"{node.name}.{member}", pattern) for pattern in without)

    if node.name in SHOWN_AS_BASE:
        path, base = find_definition(ast.unparse(node.bases[0]), path)
        LISTED.add(base)
        node = ast.ClassDef(**vars(base) | {"name": node.name})
    inherited = inherited_names(node, path)
    texts = [docstring(node, node.name, path)]
    members: list[str] = []
    arguments = ""
    if not is_internal("__init__"):
        arguments, text = constructor(node, path)
        texts.append(text)
    for name, member, text in definitions(node):
        if (name in inherited and not text) or is_internal(name):
            continue
        if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef):
            full_name = f"{node.name}.{name}"
            decorators = [ast.unparse(decorator) for decorator in member.decorator_list]
            if f"{name}.setter" in decorators:
                continue
            if PROPERTIES.intersection(decorators):
                text = docstring(member, full_name, path)
                members += describe("property", name, text, annotation=Annotations(path).of(member.returns))
            else:
                # The methods of an interface have no `self`.
                first = [*member.args.posonlyargs, *member.args.args][:1]
                skip_self = any(argument.arg in ("self", "cls") for argument in first)
                heading = name + signature(member, path, skip_self)
                members += describe("method", heading, docstring(member, full_name, path))
        elif text or any("Enum" in ast.unparse(base) for base in node.bases):
            members += describe("attribute", name, text)
        elif isinstance(member, ast.Assign) and "Attribute(" in ast.unparse(member.value):
            logger.warning("%s.%s has no docstring", node.name, name, location=f"{path}:{member.lineno}")
    kind = "exception" if path.name == "errors.py" or node.name.endswith("Error") else "class"
    return describe(kind, node.name + arguments, "\n\n".join(filter(None, texts)), members)


def constructor(node: ast.ClassDef, path: pathlib.Path) -> tuple[str, str]:
    """Return the arguments of a class, and the docstring that explains them."""
    for member in node.body:
        if isinstance(member, ast.FunctionDef) and member.name == "__init__":
            return signature(member, path, skip_self=True), ast.get_docstring(member) or ""
    heading = " ".join(map(ast.unparse, [*node.decorator_list, *node.bases]))
    if not any(word in heading for word in DATA_CLASSES):
        return "", ""
    fields = [
        f"{field.target.id}: {ast.unparse(Annotations(path).of(field.annotation))}" + default_of(field)
        for field in node.body
        if isinstance(field, ast.AnnAssign)
    ]
    return f"({', '.join(fields)})", ""


def default_of(field: ast.AnnAssign) -> str:
    if field.value is None:
        return ""
    return " = ..." if isinstance(field.value, ast.Call) else f" = {ast.unparse(field.value)}"


def signature(node: ast.FunctionDef | ast.AsyncFunctionDef, path: pathlib.Path, skip_self: bool = False) -> str:
    arguments = copy.deepcopy(node.args)
    if skip_self:
        del (arguments.posonlyargs or arguments.args)[0]
    for argument in ast.walk(arguments):
        if isinstance(argument, ast.arg) and argument.annotation is not None:
            argument.annotation = Annotations(path).of(argument.annotation)
    is_function = node.returns is not None and node.name != "__init__"
    result = f" -> {ast.unparse(Annotations(path).of(node.returns))}" if is_function else ""
    return f"({ast.unparse(arguments)}){result}"


def describe(
    kind: str, heading: str, text: str, members: list[str] | None = None, annotation: ast.expr | None = None
) -> list[str]:
    """Return the directive that describes one name."""
    options = [] if annotation is None else [f":type: {ast.unparse(annotation)}"]
    content = [*options, "", *to_rst(text), *(members or [])]
    return [f".. py:{kind}:: {heading}", *(f"   {line}" if line else "" for line in content), ""]


def to_rst(text: str) -> list[str]:
    """
    Return a docstring as reStructuredText.

    Names in backticks become code, `@param` and `@raise` become fields, and an indented block keeps its line breaks.
    """
    lines: list[str] = []
    for paragraph in re.split(r"\n\s*\n|\n(?=[@:](?:param|return|raise|ivar))", text):
        if paragraph.startswith("    "):
            lines += ["::", "", *paragraph.splitlines(), ""]
            continue
        paragraph = re.sub(r"^@(param|return|raise)", r":\1", paragraph)
        paragraph = re.sub(r"(?m)^(- .*(?:\n  .*)*)\n(?![ -])", r"\1\n\n", paragraph)
        field, colon, rest = re.fullmatch(r"(:\w+[^:\n]*(?=:))?(:?)(.*)", paragraph, re.DOTALL).groups("")
        if not field:
            colon, rest = "", paragraph
        rest = "".join(
            f"``{part}``" if is_code else re.sub(r"([*|\\]|_\b)", r"\\\1", part)
            for is_code, part in ((index % 2, part) for index, part in enumerate(rest.replace("``", "`").split("`")))
        )
        lines += [*f"{field}{colon}{rest}".splitlines(), ""]
    return lines


def read_collections_last(app: Sphinx, env: BuildEnvironment, pages: list[str]) -> None:
    """Order the pages. The first page that lists a name gets it, and these two also list names of other pages."""
    pages.sort(key=lambda page: page in ("docs/api/errors", "docs/api/plugins"))


def require_listed(app: Sphinx, env: BuildEnvironment) -> None:
    for where in sorted(where for definition, where in NEEDED.items() if definition not in LISTED):
        logger.warning("%s is in a signature of the API reference. List it on a page in docs/api", where)


def link_to_other_module(app: Sphinx, env: BuildEnvironment, node: nodes.Element, text: nodes.Node) -> object:
    """Link a class in a signature to its entry, if only one module lists this name."""
    objects = env.domains.python_domain.objects if node.get("refdomain") == "py" else {}
    found = [entry for name, entry in objects.items() if name.endswith(f".{node['reftarget']}")]
    if len(found) != 1 or found[0].objtype not in ("class", "exception"):
        return None
    return make_refnode(app.builder, node.get("refdoc", "docs/api"), found[0].docname, found[0].node_id, text)


def forward_names(app: Sphinx, page: str, template: str, context: object, doctree: object) -> None:
    """Let an address such as `api.html#txraft.Machine` lead to the page that has this name."""
    if page != "docs/api":
        return
    objects = app.env.domains.python_domain.objects.values()
    pages = {entry.node_id: app.builder.get_relative_uri(page, entry.docname) for entry in objects}
    script = f"const page = {json.dumps(pages)}[location.hash.slice(1)];"
    app.add_js_file(None, body=f"{{ {script} if (page) location.replace(page + location.hash); }}")


def setup(app: Sphinx) -> None:
    app.add_directive("public", Public)
    app.connect("env-before-read-docs", read_collections_last)
    app.connect("env-check-consistency", require_listed)
    app.connect("missing-reference", link_to_other_module)
    app.connect("html-page-context", forward_names)
