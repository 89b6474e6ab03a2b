"""
Finds the attributes of a plugin's machine that a restart forgets. The interpreter then judges those like variables.

What the interpreter can't resolve in `restore` would look like an omission. So this module goes by names instead: it
follows every function whose name the code mentions, and an attribute counts whichever object it is mentioned on.
"""

from __future__ import annotations

import ast
import random
import re
import types
from collections import Counter, defaultdict
from typing import Any

from txraft.source_check.names import attributes_of, is_wrapper, member_of
from txraft.source_check.source import Project, names_in, statements_in
from txraft.source_check.values import MUTABLE, UNKNOWN, State, hints_of, items_in
from txraft.util.fields import is_record

_SETS_ANY = {"__dict__", "__setattr__", "setattr", "vars"}
_READS_ANY = {"__dict__", "__getattribute__", "__getstate__", "self"}
_CALLS_ANY = {"", "apply", "eval", "exec", "getattr"}
_FLAGS = {"None", "True", "False"}
_MAX_OBJECTS = 2000
_SEEDS = re.compile(r"\bRandom\(|\.seed\(").findall


class Omissions:
    """The attributes that don't survive a snapshot, of a machine, its helpers, and what `restore` builds."""

    def __init__(self, project: Project, machine: object) -> None:
        self._project, self._machine, self._text = project, machine, project.text
        self._references = self._count_references()
        self._code: defaultdict[str, list[ast.AST]] = defaultdict(list)  # What may run if a name is mentioned.
        self._initial: set[tuple[str, str]] = set()  # Each attribute's name and initial expression.
        self._accepted: set[str] = set()
        self._resets: set[str] = set()  # The attributes that `restore` resets, or a constructor that it calls.
        self._index()
        has = dir(type(machine)).__contains__
        saves = [self._reach(each, is_loading=False) for each in filter(has, ("snapshot", "image", "chunks"))]
        # A key may stand for a value that `snapshot` computes.
        self._saved = [_mentions(it) | {str(n.value) for n in it if isinstance(n, ast.Constant)} for it in saves if it]
        restores = [it for each in filter(has, ("restore", "restoring")) if (it := self._reach(each, is_loading=True))]
        self._loaded = [*map(_mentions, restores)]
        self._names = {_name(node) for each in restores for node in each}
        self._loading = "\n".join(ast.unparse(it) for each in restores for it in each if type(it) is ast.FunctionDef)
        # `restore` may fill all of a helper that it replaces or passes on.
        attributes = {each for nodes in restores for each in nodes if isinstance(each, ast.Attribute)}
        whole = {each.attr for each in attributes - {it.value for it in attributes}}
        self._owners = [machine]
        for owner in self._owners:
            helpers = (it for at, it in attributes_of(owner).items() if at not in whole and self.is_helper(type(it)))
            self._owners += (each for each in helpers if self._references[id(each)] == 1)

    def is_helper(self, kind: type) -> bool:
        """Return whether a class and its bases are the user's."""
        bases = [each for each in kind.__mro__ if each.__module__ not in ("abc", "typing")][:-1]
        return bool(bases) and all(self._project.module(each.__module__) for each in bases)

    def is_forgotten(self, owner: object, kind: Any, name: str) -> bool:
        """Return whether a restart certainly doesn't bring back an attribute. `owner` is `UNKNOWN` in a container."""
        is_known = self._is_rebuilt(kind, name) if owner is UNKNOWN else any(owner is each for each in self._owners)
        if name.endswith("__") or not is_known:
            return False
        live, member = attributes_of(owner).get(name), member_of(kind, name)[1]
        is_computed = is_wrapper(member) and type(member) is not types.MemberDescriptorType
        is_computed |= live is None and "__getattr__" in dir(kind)
        # `restore` may fill a shared container through its other name.
        is_shared = issubclass(type(live), MUTABLE) and self._references[id(live)] > 1
        names = {name, name[max(name.rfind("__"), 0) :]}
        if is_computed or is_shared or names & self._accepted:
            return False
        loading = names | _SETS_ANY if owner is not self._machine or self._is_saved(names) else names
        # A helper that `restore` replaces with a fresh one loses everything, whatever its constructor mentions.
        holders = (at for at, it in attributes_of(self._machine).items() if it is owner is not self._machine)
        is_lost = any(self.is_forgotten(self._machine, type(self._machine), at) for at in holders)
        return is_lost or any(each.isdisjoint(loading) for each in self._loaded)

    def _is_rebuilt(self, kind: type | None, name: str) -> bool:
        """Return whether `restore` builds a class's objects from JSON, and can't pass this attribute as a field."""
        if kind is None or name not in self._resets or name in hints_of(kind) or not self.is_helper(kind):
            return False
        is_json = "json.loads(" in self._loading and "pickle" not in self._text
        # An initial value that is a variable may be an object that `restore` fills through that name.
        return is_json and kind.__name__ in self._names and ast.Name not in map(type, self._code[name])

    def has_text_keys(self, place: State) -> bool:
        """Return whether the code looks up the keys of a dict, although `restore` takes them unchanged from JSON."""
        name, text = rf"\.{place.name}\b", self._loading
        lookups = re.findall(
            rf"{name}(?:\.get\(|\.pop\(|\[(?![^]]*\] = ))(str\()?|if .* in self{name}(?!\.)", self._text
        )
        data = (re.findall(r"(?m)^ *(\w+) = json\.loads\([^=\n]*\)$", text) or ["<none>"])[0]
        saved = rf"(json\.loads\([^=\n]*\)|{data})(\[[^]]*\]|\.get\([^()]*\))*"
        is_loaded = re.search(
            rf"(?m){name} = ({saved}|\{{(?P<k>\w+): .* for (?P=k), .* in {saved}\.items\(\)\}})$", text
        )
        # A second use of the attribute, of the data or of one of its entries may convert the keys in place.
        uses = re.findall(rf"(?<![\w.']){data}\b(?:\[|\.get\()?('\w+'|\d+)?", text)[1:]
        is_intact = len(re.findall(name, text)) == 1 and (len(uses) == 1 or len({*uses} - {""}) == len(uses))
        is_plain = place.owner in [*map(type, self._owners)] and all(map(_SETS_ANY.isdisjoint, self._loaded))
        return bool(lookups and not any(lookups) and is_loaded and is_intact and is_plain)

    def _is_saved(self, names: set[str]) -> bool:
        return all(each & (names | _READS_ANY) for each in self._saved)

    def _count_references(self) -> Counter[int]:
        objects, counts = [self._machine], Counter([id(self._machine)])
        for each in objects:
            is_users = each is self._machine or self.is_helper(type(each))
            for inner in attributes_of(each).values() if is_users else items_in(each):
                counts[id(inner)] += 1
                objects += [inner] if counts[id(inner)] == 1 and len(objects) < _MAX_OBJECTS else []
        return counts + Counter(id(each) for module in self._project.modules() for each in module.space.values())

    def _index(self) -> None:
        for module in self._project.modules():
            scopes: list[Any] = [module.tree, *module.classes.values()]
            for scope in scopes:
                functions = {it.name: it for it in statements_in(scope.body) if isinstance(it, ast.FunctionDef)}
                for function in (it for it in statements_in(scope.body) if isinstance(it, ast.FunctionDef)):
                    self._code[function.name].append(function)
                    self._code[getattr(scope, "name", "<module>")] += [function] * function.name.endswith("__")
                if {"add", "finish"} <= functions.keys():
                    self._code["restoring"] += functions["add"], functions["finish"]
                declarations = [it for name, each in functions.items() if name.endswith("init__") for it in each.body]
                # `__init__` may leave the work to a method, such as `self.reset()`.
                calls = {ast.unparse(each) for each in declarations}
                declarations += (
                    it for name, each in functions.items() if f"self.{name}()" in calls for it in each.body
                )
                for node in (*scope.body, *declarations):
                    for target, value in _assignments(node):
                        self._accepted |= {_name(target)} if module.is_accepted(node) else set()
                        self._initial.add((_name(target), ast.unparse(value)))
                        items = {*map(_name, value.values)} if isinstance(value, ast.Dict) else set()
                        is_table = scope is module.tree and items and items <= module.classes.keys()
                        if (is_table or isinstance(value, ast.Name | ast.Attribute | ast.Lambda)) and _name(target):
                            self._code[_name(target)].append(value)

    def _reach(self, method: str, is_loading: bool) -> list[ast.AST]:
        """Return the nodes that a method may run, except resets and the `self` in `self.name`. Empty if unknown."""
        own = attributes_of(self._machine)
        containers = {name for name, it in own.items() if type(it) in (dict, list, set)}
        functions, found = [*self._code[method]], []
        for function in functions:
            nodes = [*ast.walk(function)]
            local = {it.id for it in nodes if isinstance(it, ast.Name) and isinstance(it.ctx, ast.Store)}
            local |= {it.arg for it in nodes if isinstance(it, ast.arg)}
            skipped = {target for each in nodes if is_loading for target in self._reset_by(each, local, function)}
            self._resets.update(map(_name, skipped))
            skipped |= {each.value for each in nodes if isinstance(each, ast.Attribute) and _name(each.value) == "self"}
            # Reading a number, as for a log line, can't load it.
            reads = (it for it in nodes if is_loading and isinstance(it, ast.Attribute) and type(it.ctx) is ast.Load)
            skipped |= {it for it in reads if _name(it.value) == "self" and type(own.get(it.attr)) in (int, float)}
            # What starts empty holds the service's listeners, not the machine's own methods.
            empty = {name for name in containers if not own[name]}
            loops = (it for it in nodes if isinstance(it, ast.For) and _mentions([*ast.walk(it.iter)]) & empty)
            listeners = {_name(it.target) for it in loops}
            for node in (each for each in nodes if each not in skipped):
                if isinstance(node, ast.Call) and self._is_opaque(node, local - listeners):
                    return []
                found.append(node)
                # `self.tags.add` isn't the user's method `add`.
                if not (isinstance(node, ast.Attribute) and getattr(node.value, "attr", "") in containers):
                    functions += (each for each in self._code[_name(node)] if each not in functions)
        return found

    def _reset_by(self, node: ast.AST, local: set[str], function: Any) -> list[ast.AST]:
        """Return the attributes that a node only resets. None or a bool may invalidate a cache, so it doesn't count."""
        match node:
            case ast.Attribute(target, "clear") if not self._code["clear"]:
                return [target]
            case ast.Attribute(target, "seed") | ast.Assign([target], ast.Call(ast.Attribute(_, "Random"))):
                # Seeding restarts a generator. That only restores it if commands seed it too.
                is_restart = getattr(function, "name", "") == "restore" and len(_SEEDS(self._text)) == 2
                if is_restart and type(attributes_of(self._machine).get(_name(target))) is random.Random:
                    return [target]
            case ast.Assign([target], ast.Call(ast.Attribute(_, "get"), [ast.Constant(str(key)), *_])):
                is_own = ast.unparse(target) == f"self.{key}" and key in dir(self._machine)
                return [target] if is_own and not self._is_saved({key}) else []
        texts = {target: ast.unparse(value) for target, value in _assignments(node) if not names_in(value) & local}
        return [it for it, text in texts.items() if (_name(it), text) in self._initial and text not in _FLAGS]

    def _is_opaque(self, call: ast.Call, local: set[str]) -> bool:
        """Return whether a call runs unknown code that could reach the machine's attributes."""
        name, arguments = _name(call.func), [*call.args, *(each.value for each in call.keywords)]
        if isinstance(call.func, ast.Subscript) and ast.Dict in map(type, self._code[_name(call.func.value)]):
            return False  # A table of classes.
        if name == "__init__" and arguments:
            return any(is_record(type(each)) for each in (self._machine, *attributes_of(self._machine).values()))
        is_computed = name in _CALLS_ANY or (isinstance(call.func, ast.Name) and name in local - {"cls"})
        is_known = self._code[name] or name in {*_SETS_ANY, "super", "type"}
        return is_computed or ("self" in map(_name, arguments) and not is_known)


def _name(node: ast.AST) -> str:
    return getattr(node, "attr", "") or getattr(node, "id", "")


def _mentions(nodes: list[ast.AST]) -> set[str]:
    """Return the attribute names in these nodes, and the names that reach any attribute."""
    names = {each.id for each in nodes if isinstance(each, ast.Name)} & (_SETS_ANY | _READS_ANY)
    return names | {each.attr for each in nodes if isinstance(each, ast.Attribute)}


def _assignments(node: ast.AST) -> list[tuple[ast.expr, ast.expr]]:
    """Return each target of a statement with its value."""
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
            return [*zip(targets, values, strict=False)]
        case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
            return [(target, value)]
    return []
