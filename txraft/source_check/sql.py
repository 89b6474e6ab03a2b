"""Finds the constant SQL statements that a machine's methods pass to its database, for `--check-config`."""

from __future__ import annotations

import ast
import inspect
import operator
import re
import textwrap
from collections.abc import Sequence
from typing import Any

from txraft.errors import InvalidStatement
from txraft.source_check.frame import Effects
from txraft.source_check.interpreter import Interpreter
from txraft.source_check.ledger import Ledger
from txraft.source_check.run import Run
from txraft.source_check.source import Project, Site
from txraft.source_check.values import NOTHING, UNKNOWN, Arguments, Callee, Value, Variable

_TEXTS = ast.Constant, ast.BinOp, ast.JoinedStr, ast.Call
_TIDYING = {"textwrap.dedent": textwrap.dedent, "inspect.cleandoc": inspect.cleandoc}
_IS_STATEMENT = re.compile(r"\s*(select|insert|update|delete|replace|with)\s", re.IGNORECASE).match


class SqlRun(Run):
    """
    Collects statements while it interprets the methods. `database` is the class whose `execute` counts.

    :ivar statements: each statement's text and the place of its call, by the text's `id`, which identifies its literal.
    :ivar attempts: the same for the statements that are guarded.
    :ivar fragments: the literals that a computed text has replaced in a variable, as in `sql += where`.
    :ivar is_guarded: whether the user's code may catch an `InvalidStatement` from the current statement.
    """

    def __init__(self, project: Project, database: type) -> None:
        super().__init__(project, Ledger({}))
        self.interpreter, self.database, self.is_guarded = _SqlInterpreter, database, False
        self.statements: dict[int, tuple[str, Site]] = {}
        self.attempts: dict[int, tuple[str, Site]] = {}
        self.fragments: set[str] = set()
        self._results_by_guard: dict[bool, Any] = {False: {}, True: {}}

    def result_of(self, callee: Callee, call: Arguments, is_repeated: bool) -> tuple[Value, Effects]:
        # A helper such as `self._one(sql)` may get any number of statements, so don't limit its runs.
        if any(isinstance(it.live, str) and " " in it.live for it in (*call.arguments, *call.keywords.values())):
            self._counts.clear()
        self._results = self._results_by_guard[self.is_guarded]
        return super().result_of(callee, call, is_repeated)

    def site_of(self, sql: str, call: Site, name: str) -> Site:
        """Return the line on which a statement's literal has `name`, or else its first line, or else `call`."""
        has_name, whole, found = re.compile(rf"(?<![\w:]){re.escape(name)}\b").search, " ".join(sql.split()), []
        for module in self.project.modules():
            for node in ast.walk(module.tree):
                if isinstance(node, ast.Constant) and type(text := node.value) is str:
                    is_piece = name and has_name(text) and " " in text and " ".join(text.split()) in whole
                    # The value of a module's constant comes from the imported module, so it only equals its literal.
                    found += [((text is not sql, -len(text)), module, node)] if text == sql or is_piece else []
        for _, module, node in sorted(found, key=operator.itemgetter(0)):
            lines = (at for at in range(node.lineno, (node.end_lineno or 0) + 1) if has_name(module.lines[at - 1]))
            return Site(module.file, next(lines, node.lineno), call.title)
        return call


class _SqlInterpreter(Interpreter):
    run: SqlRun

    def block(self, body: Sequence[ast.stmt]) -> None:
        was_guarded, node = self.run.is_guarded, self.statement
        if body is getattr(node, "body", None):
            self.run.is_guarded |= any(self._may_catch(it.type) for it in getattr(node, "handlers", ()))
            self.run.is_guarded |= any(self._may_suppress(it.context_expr) for it in getattr(node, "items", ()))
        if isinstance(node, ast.If | ast.Match):
            test = node.test if isinstance(node, ast.If) else node.subject
            if "self.version" in ast.unparse(test):
                self.run.is_guarded |= isinstance(node, ast.Match) or self.evaluate(test).truth is None
        super().block(body)
        self.run.is_guarded = was_guarded

    def _may_suppress(self, node: ast.expr) -> bool:
        """Return whether a context manager may suppress an exception. Among libraries, only `contextlib` counts."""
        maker = self.evaluate(getattr(node, "func", node))
        if callees := self.attribute(self.evaluate(node), "__exit__").callees or maker.callees:
            nodes = (each for callee in callees for each in ast.walk(callee.function.node))
            return any(isinstance(each, ast.ExceptHandler | ast.With | ast.Return) for each in nodes)
        return not maker.name or maker.name.startswith("contextlib.")

    def _may_catch(self, node: ast.expr | None) -> bool:
        if isinstance(node, ast.Tuple):
            return any(map(self._may_catch, node.elts))
        if name := (kind := self.evaluate(node)).name.rpartition(".")[2]:
            return name in [each.__name__ for each in InvalidStatement.__mro__]
        return not isinstance(kind.live, type)

    def evaluate(self, node: Any) -> Value:
        value = super().evaluate(node)
        if isinstance(node, _TEXTS) and (text := self._constant_text(node)) and _IS_STATEMENT(text):
            # Merging alternatives loses `live`, but keeps the fields of all. See `_choices_in`.
            return value._replace(kind=str, live=text, fields={(text,): NOTHING})
        if type(value.live) in (bool, int) and type(value.place) is Variable:
            # The code behind a flag that is off may need a table that doesn't exist yet.
            return value._replace(truth=bool(value.live))
        if isinstance(node, ast.Attribute | ast.Subscript) and type(value.live) is str and value.place is None:
            # A builder may have extended the text in a call whose result the interpreter has reused.
            return value._replace(live=UNKNOWN, fields=None)
        return value

    def _constant_text(self, node: ast.expr) -> str | None:
        """Return the text of an expression that has only literals and constants, as in `dedent(ALL + "...")`."""
        match node:
            case ast.Constant(str(text)):
                return text
            case ast.Name(name) | ast.Attribute(_, name) if name.isupper():
                value = self.evaluate(node)
                return value.live if type(value.live) is str and type(value.place) is Variable else None
            case ast.FormattedValue(inner, -1, None):
                return self._constant_text(inner)
            case ast.BinOp(left, ast.Add(), right):
                return self._constant_text(ast.JoinedStr([left, right]))
            case ast.JoinedStr(pieces):
                texts: list[Any] = [*map(self._constant_text, pieces)]
                return None if None in texts else "".join(texts)
            case ast.Call(ast.Attribute(inner, "strip" | "lstrip" | "rstrip" as method), [], []):
                return (whole := self._constant_text(inner)) and getattr(whole, method)()
            case ast.Call(ast.Name() | ast.Attribute(ast.Name()) as function, [inner], []):
                tidy: Any = _TIDYING.get(super().evaluate(function).name)
                return tidy(whole) if tidy and (whole := self._constant_text(inner)) else None
        return None

    def _assign(self, target: ast.expr, value: Value, source: Any = None) -> None:
        if isinstance(target, ast.Name | ast.Subscript) and not _choices_in(value):
            self.run.fragments |= _choices_in(super().evaluate(target))
        super()._assign(target, value, source)

    def attribute(self, owner: Value, name: str) -> Value:
        # A branch for an earlier version needn't fit this release's tables.
        if name == "version" and hasattr(owner.type, "wake_at"):
            return Value(kind=int, live=owner.type.version, truth=True)
        return super().attribute(owner, name)

    def _call_expression(self, node: ast.Call) -> Value:
        if isinstance(node.func, ast.Attribute) and node.func.attr in ("execute", "executemany"):
            # If a subclass overrides `execute`, only its call of `super().execute` shows the final text.
            receiver, method = self._member(node.func.value, "execute")
            if receiver.is_a(self.run.database) and not method.callees:
                call, found = self._arguments(node), self.run.attempts if self.run.is_guarded else self.run.statements
                value, site = call.keywords.get("sql", call.first), self.site._replace(title=self.run.entry[0])
                for sql in [value.live] if isinstance(value.live, str) else _choices_in(value) - self.run.fragments:
                    found.setdefault(id(sql), (sql, site))
        return super()._call_expression(node)


def _choices_in(value: Value) -> set[str]:
    """Return the literal statements among which a condition or a loop has chosen a value."""
    return {key[0] for key in value.fields or () if type(key) is tuple}
