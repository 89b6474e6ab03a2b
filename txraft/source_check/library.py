"""Describes what the functions of Python and of libraries do to abstract values."""

from __future__ import annotations

import ast
import numbers
import random
import re
import sys
import uuid
from collections import Counter, OrderedDict, abc, defaultdict, deque
from typing import TYPE_CHECKING, Any

from txraft.source_check import storing
from txraft.source_check.source import has_operator
from txraft.source_check.values import (
    APPENDING,
    ITEM,
    KEY,
    MUTABLE,
    NO_LABELS,
    NOTHING,
    REMOVING,
    SHAPE,
    UNKNOWN,
    Arguments,
    Callee,
    Cause,
    Labels,
    State,
    Store,
    Value,
    Variable,
    container,
    is_sorted,
    key_of,
    labels_of,
    merge,
    origins,
    recast,
    without,
)

if TYPE_CHECKING:
    from txraft.source_check.frame import Frame

_CAUSES = {
    Cause.CLOCK: r"time\.(time|monotonic|perf_counter|process_time|thread_time|clock_gettime)(_ns)?"
    r"|(datetime\.date(time)?|django\.utils\.timezone|arrow(\.api)?|pendulum)\.(now|utcnow|today)",
    Cause.RANDOM: r"(numpy\.)?random\.(?!seed|default_rng)[a-z_0-9]+|random\.SystemRandom|uuid\.uuid[1467]",
    Cause.SECRET: r"secrets\.(?!compare_digest)\w+|os\.(urandom|getrandom)|bcrypt\.gensalt",
    Cause.ENVIRONMENT: r"os\.(getenvb?|getpid|getlogin|cpu_count|uname)|socket\.(gethostname|getfqdn)|platform\.node"
    r"|getpass\.getuser|decouple\.config",
    Cause.HASH: r"builtins\.hash",
}
cause_of = re.compile("|".join(f"(?P<{cause.name}>{pattern})" for cause, pattern in _CAUSES.items())).fullmatch
_WITH_FEW_ARGUMENTS = {
    **dict.fromkeys(("time.localtime", "time.gmtime", "time.ctime", "time.asctime"), (0, Cause.CLOCK)),
    "time.strftime": (1, Cause.CLOCK),
    "numpy.random.default_rng": (0, Cause.RANDOM),
}
"""The functions that differ between servers only if they get at most this many arguments."""

_SEQUENCES = {"builtins.list": list, "builtins.tuple": tuple, "collections.deque": deque} | dict.fromkeys(
    ("builtins.iter", "builtins.reversed", "itertools.chain", "itertools.cycle"), abc.Iterator
)
_DICTS = {"dict": dict, "collections.OrderedDict": OrderedDict, "collections.Counter": Counter}
_SPECIAL_METHODS = {f"builtins.{it}": f"__{it}__" for it in ("abs", "bool", "float", "hash", "int", "len", "next")}
_COMPARES = re.compile(r"builtins\.(sorted|min|max)|heapq\.\w+|bisect\.insort\w*").fullmatch
_TEXT_METHODS = {"builtins.str": ("__str__", "__repr__"), "builtins.repr": ("__repr__",)}
_CALLERS = "builtins.", "functools.", "itertools.", "heapq.", "re."
"""The modules whose functions immediately call a function that they get."""
_CHANGE_ARGUMENT = re.compile(r"heapq\.heap(push|pop|ify|replace|pushpop)|bisect\.insort\w*|random\.shuffle").fullmatch

_CHANGING = {*APPENDING, *REMOVING, "add", "reverse", "rotate", "setdefault", "sort", "subtract", "update"}
_CHANGING |= {"difference_update", "intersection_update", "symmetric_difference_update"}
_SET_OPERATIONS = {"difference", "intersection", "symmetric_difference", "union"}


def call_function(frame: Frame, name: str, call: Arguments) -> Value:
    """Return the result of a library's function or class, such as `builtins.sorted`. `name` is empty if unknown."""
    if name in _SPECIAL_METHODS and (own := frame.call_special(call.first, _SPECIAL_METHODS[name])):
        return own
    labels = without(call.labels, Cause.ORDER) | _differences(frame, name, call)
    labels |= frame.text_of(call.first, *_TEXT_METHODS[name]) if name in _TEXT_METHODS else NO_LABELS
    if name == "functools.partial":
        bound = (Callee(it.function, (*it.bound, *call.arguments[1:]), it.is_cached) for it in call.first.callees)
        return Value(
            callees=() if call.keywords else (*bound,), name=call.first.name if cause_of(call.first.name) else ""
        )
    if name == "functools.reduce":
        call = call._replace(arguments=[call.first, container(list, merge(call.arguments[2:])), *call.arguments[1:2]])
    # Like the content of a file, its location isn't checked.
    if name in ("builtins.open", "io.open") or name.endswith(".connect"):
        return Value(fields={})
    results = _callbacks(frame, call) if name.startswith(_CALLERS) else []
    for item in [frame.element(call.first), *call.arguments] if _COMPARES(name) and "key" not in call.keywords else ():
        results += filter(None, [frame.call_special(item, "__lt__", item)])
    if _CHANGE_ARGUMENT(name):
        item = call.arguments[1].plus(labels | labels_of(results)) if len(call.arguments) > 1 else Value(labels)
        item = item.mapped(lambda labels: without(labels, Cause.ORDER))
        frame.change(call.first, call.source(0), Store("pop" if "pop" in name else "add", item, call.source(1)))
    if name == "random.Random":
        is_seeded = (call.arguments or call.keywords or call.is_partial) and call.first.truth is not False
        is_seeded = is_seeded or call.first.kind in (int, str)
        return container(random.Random, shape=labels if is_seeded else frame.origin(Cause.RANDOM, "random.Random()"))
    if name.startswith("txraft.") and name.endswith(".keep_changes"):
        frame.run.keeping.add(frame.site)
        frame.keep_changes()
    if name == "random.seed" and call.arguments:
        frame.run.seed = labels
    found = _reflect(frame, name, call) or _collect(frame, name, call, results) or _select(frame, name, call, results)
    if name in ("json.dumps", "builtins.str", "builtins.repr"):
        labels |= call.labels
    kind = {"builtins.range": range, "builtins.int": int, "builtins.str": str}.get(name)
    # A keyword often becomes an attribute, as with `SimpleNamespace`, and doesn't affect the other attributes.
    named = {key: Value(without(each.all_labels(), Cause.ORDER)) for key, each in call.keywords.items()}
    labels -= labels_of(named.values()) - labels_of(call.arguments)
    return found or Value(labels | labels_of(results) | frame.run.items, kind, fields=named)


def _differences(frame: Frame, name: str, call: Arguments) -> Labels:
    """Return the label for a function that differs between servers."""
    count, cause = _WITH_FEW_ARGUMENTS.get(name, (-1, None))
    if cause and len(call.arguments) + len(call.keywords) <= count and not call.is_partial:
        return frame.origin(cause, name)
    if not (match := cause_of(name)) or (name == "builtins.hash" and not _has_text(call.first)):
        return NO_LABELS
    if name.startswith("random.") and frame.run.seed is not None:
        return frame.run.seed
    return frame.origin(Cause[str(match.lastgroup)], name)


def _has_text(value: Value) -> bool:
    """Return whether a value may contain a string, whose hash differs between processes."""
    if value.is_a(tuple) and value.fields:
        return any(_has_text(each) for key, each in value.fields.items() if key != SHAPE)
    return not value.is_a(numbers.Number, uuid.UUID)


def _callbacks(frame: Frame, call: Arguments) -> list[Value]:
    """Call the functions among the arguments, such as a `key`, with the items of the other arguments."""
    values = [*call.arguments, *call.keywords.values()]
    items = [frame.element(each) for each in call.arguments if not (each.callees or each.name)]
    results = [frame.call(each, Arguments(None, items, {}, is_partial=True)) for each in values if each.callees]
    if (key := call.keywords.get("key")) and items and frame.is_plain(items[0]):
        results += [frame.call(key, Arguments(None, items[:1], {}))] if key.name else []
        if any(flaw.text == storing.ADDRESS for each in results for flaw in storing.flaws_in(frame.run.project, each)):
            results.append(Value(frame.origin(Cause.ADDRESS, "id")))
    return results


def _reflect(frame: Frame, name: str, call: Arguments) -> Value | None:
    """Handle the functions that inspect an object."""
    first = call.first
    match name.removeprefix("builtins."), call.source(1):
        case "setattr" | "object.__setattr__", attribute if len(call.arguments) == 3:
            frame.set_attribute(first, str(getattr(attribute, "value", "?")), call.arguments[2], call.source(0))
            return NOTHING
        case "vars", _:
            return frame.attribute(first, "__dict__")
        case "type", _ if len(call.arguments) == 1:
            return frame.attribute(first, "__class__")
        case "isinstance", _ if first.truth and first.live is UNKNOWN:
            # An argument was passed instead of a default such as None.
            return Value(truth=True)
        case "isinstance" | "callable" | "hasattr" | "id", _:
            return NOTHING
        case "typing.cast" | "builtins.mappingproxy" | "mappingproxy" | "types.MappingProxyType", _:
            return merge(call.arguments[-1:])
    return None


def _collect(frame: Frame, name: str, call: Arguments, results: list[Value]) -> Value | None:
    """Handle the functions that build a collection from the items of others."""
    short = name.removeprefix("builtins.")
    if short in ("dict", "copy.copy") and call.first.is_a(abc.Mapping):
        return merge([_copy(frame, call.first), Value(fields=dict(call.keywords))])
    if name.startswith("sortedcontainers.") and (kind := _sorted_class(name.rpartition(".")[2])):
        item = frame.item(call.first) if issubclass(kind, dict) else frame.element(call.first)
        return container(kind, item if call.arguments else None, without(call.labels, Cause.ORDER) | frame.run.items)
    if short in _DICTS:
        shape = without(labels_of(call.arguments), Cause.ORDER) | frame.run.items
        # The keys of the positional argument are unknown.
        entries = {ITEM: NOTHING} if call.arguments or call.is_partial else {}
        return Value(kind=_DICTS[short], fields={SHAPE: Value(shape), **entries, **call.keywords})
    if short == "collections.defaultdict":
        return container(defaultdict, frame.call(call.first, Arguments(None, [], {})), frame.run.items)
    if name not in _SEQUENCES and short not in ("set", "frozenset", "sorted", "filter", "map", "zip", "enumerate"):
        return None
    sources = [(each, call.source(at)) for at, each in enumerate(call.arguments) if not (each.callees or each.name)]
    items = [frame.element(each) for each, _ in sources]
    order = NO_LABELS.union(*(frame.order_of(*each) for each in sources))
    shape = NO_LABELS.union(frame.run.items, *(without(each.own_labels, Cause.ORDER) for each, _ in sources))
    if short in ("set", "frozenset", "sorted"):
        kind = {"set": set, "frozenset": frozenset, "sorted": list}[short]
        return container(kind, merge(items), shape | labels_of(results))
    if short in ("zip", "enumerate"):
        row = [Value(labels_of(call.arguments[1:]), int), *items[:1]] if short == "enumerate" else items
        if order:
            # Which item gets which number depends on the order. It is harmless to use only one of the two.
            row[0] = row[0].plus(recast(order, Cause.PICK))
        return container(abc.Iterator, Value(kind=tuple, fields=dict(enumerate(row))), shape | order)
    if short == "map":
        return container(abc.Iterator, merge(results or [Value(labels_of(items))]), shape | order)
    return container(_SEQUENCES.get(name, abc.Iterator), merge(items), shape | order | labels_of(results))


def _sorted_class(name: str) -> Any:
    kind = getattr(sys.modules.get("sortedcontainers"), name, None)
    return kind if isinstance(kind, type) else None


def kind_of_set(frame: Frame, operand: Value) -> Any:
    """Return the class of a set operation's result, given its left operand."""
    return operand.type if is_sorted(operand) or frame.is_plain(operand) else set


def _select(frame: Frame, name: str, call: Arguments, results: list[Value]) -> Value | None:
    """Handle the functions that return an item or a property of a collection."""
    first, source = call.first, call.source(0)
    match name:
        case "builtins.len" | "builtins.bool":
            return Value(without(first.own_labels, Cause.ORDER), int)
        case "builtins.min" | "builtins.max":
            found = call.arguments if len(call.arguments) > 1 else [frame.element(first)]
            if (
                len(call.arguments) == 1
                and call.node
                and any(_is_count(each.value, results) for each in call.node.keywords)
            ):
                found = [frame.pick(first, source)]
            return merge([*found, call.keywords.get("default", found[0])]).plus(labels_of(results))
        case "builtins.next":
            if type(first.place) is Variable:
                frame.change(first, source, Store("next"))
            # A search with `==` is taken to have one match.
            is_search = isinstance(source, ast.GeneratorExp) and has_operator(source, ast.Eq)
            return merge([frame.element(first) if is_search else frame.pick(first, source), *call.arguments[1:]])
        case "itertools.islice":
            return container(abc.Iterator, frame.pick(first, source), call.labels - first.all_labels())
        case "copy.deepcopy" | "copy.copy" | "dataclasses.replace" | "attrs.evolve":
            labels = without(first.all_labels(), Cause.ORDER)
            return Value(labels, first.kind, fields={key: storing.converted(it) for key, it in call.keywords.items()})
    return None


def _is_count(key: ast.expr, results: list[Value]) -> bool:
    """Return whether a `key` function counts something, so that ties are likely, and the first of them wins."""
    match key:
        case ast.Attribute(_, "count"):
            return True
        case ast.Lambda(_, ast.Call(ast.Name("len")) | ast.Call(ast.Attribute(_, "get"), [_, _])):
            return any(type(each) is State for each in labels_of(results))
    return False


def _copy(frame: Frame, value: Value) -> Value:
    """Return a shallow copy of a container."""
    known = {key: frame.item(value, key) for key in (*(value.fields or ()), ITEM) if key not in (SHAPE, KEY)}
    shape = origins(value.own_labels, Cause.ORDER) | frame.run.items
    # The entries of a dict are independent, so one that comes from the environment doesn't affect the others.
    shape |= value.own_labels if len(known) == 1 else NO_LABELS
    return Value(kind=value.kind, fields=known | {SHAPE: Value(shape), KEY: key_of(value)})


def call_method(frame: Frame, receiver: Value, name: str, call: Arguments) -> Value:
    """Return the result of a method that isn't the user's, and apply its change to the receiver."""
    source: Any = call.node and getattr(call.node.func, "value", None)
    member = getattr(receiver.type, name, None) if hasattr(receiver.type, "wake_at") else None
    if member is not None:
        return _call_part(frame, receiver, member, call, source)
    if name in ("choice", "choices", "sample"):
        return _draw(frame, receiver, call, source, frame.pick(call.first, call.source(0)))
    if receiver.is_a(random.Random):
        return _use_generator(frame, receiver, name, call, source)
    is_statement = isinstance(frame.statement, ast.Expr) and frame.statement.value is call.node
    is_unknown = receiver.type is None and (is_statement or name in ("pop", "popitem", "popleft", "setdefault"))
    if name in _CHANGING and (receiver.is_a(*MUTABLE) or is_unknown):
        return _change(frame, receiver, name, call, source)
    if type(receiver.place) is State and name.startswith("execute"):
        frame.execute_sql(receiver, call.labels)
    elif type(receiver.place) is State and is_statement:
        # The method of a library's object, such as a protobuf message, can only be there to change it.
        frame.use(without(call.labels, Cause.ORDER))
    if name in ("open", "read_bytes", "read_text"):
        return Value(fields={})
    return _read(frame, receiver, name, call)


def _call_part(frame: Frame, part: Value, method: Any, call: Arguments, source: ast.expr) -> Value:
    """Handle a method of one of txraft's ready-made parts."""
    if getattr(method, "txraft_kind", "") == "command":
        # `put` numbers the jobs in the order of the calls.
        frame.change(part, source, Store("append" if method.__name__ == "put" else "add", Value(call.labels)))
    elif getattr(method, "__name__", "") in ("execute", "executemany"):
        frame.execute_sql(part, call.labels)
    return Value(part.labels | without(call.labels, Cause.ORDER), fields={})


def _use_generator(frame: Frame, generator: Value, name: str, call: Arguments, source: ast.expr) -> Value:
    if name in ("seed", "setstate") and call.arguments and generator.fields is not None:
        generator.fields[SHAPE] = Value(call.labels)
        frame.reset(generator)
    elif name == "shuffle":
        frame.change(call.first, call.source(0), Store("reverse", key=Value(generator.own_labels)))
    return _draw(frame, generator, call, source, NOTHING)


def _draw(frame: Frame, generator: Value, call: Arguments, source: ast.expr, drawn: Value) -> Value:
    is_seeded = not origins(generator.own_labels, Cause.RANDOM)
    if type(generator.place) is Variable and generator.is_a(random.Random) and is_seeded:
        frame.change(generator, source, Store("next"))
    return Value(drawn.labels | generator.own_labels | without(call.labels, Cause.ORDER), fields={})


def _change(frame: Frame, receiver: Value, name: str, call: Arguments, source: ast.expr) -> Value:
    """Handle a method that changes a container."""
    key = call.first.constant
    if name == "sort":
        stored = Value(labels_of(_callbacks(frame, call._replace(arguments=[receiver]))))
        if receiver.fields and SHAPE in receiver.fields:
            receiver.fields[SHAPE] = Value(without(receiver.fields[SHAPE].labels, Cause.ORDER))
        frame.change(receiver, source, Store(name, key=stored))
    elif name == "setdefault":
        default = call.arguments[1] if len(call.arguments) > 1 else NOTHING
        frame.change(receiver, source, Store(name, default, call.source(1), call.first, call.source(0)))
        return frame.item(receiver, key).plus(call.first.labels)
    elif name in REMOVING:
        found = frame.item(receiver, key) if receiver.is_a(abc.Mapping) else frame.pick(receiver, source)
        found = _pair(frame, receiver) if name == "popitem" else found
        frame.change(receiver, source, Store(name, key=call.first))
        return merge([found, *call.arguments[1:]]).plus(call.first.labels)
    elif name in ("extend", "extendleft", "update", "subtract") or name.endswith("_update"):
        frame.extend(receiver, source, merge([*call.arguments, *call.keywords.values()]), call.source(0), name)
    else:
        last = len(call.arguments) - 1
        frame.change(
            receiver,
            source,
            Store(name, merge([*call.arguments[last:], *call.keywords.values()]), call.source(max(last, 0))),
        )
    return NOTHING


def _pair(frame: Frame, mapping: Value) -> Value:
    return Value(kind=tuple, fields={0: key_of(mapping), 1: frame.item(mapping)})


def _view(frame: Frame, mapping: Value, name: str) -> Value:
    """Return the result of `keys`, `values` or `items`."""
    shape = without(mapping.own_labels, Cause.ORDER)
    if name == "keys":
        return container(_sorted_class("SortedSet") if is_sorted(mapping) else abc.KeysView, key_of(mapping), shape)
    return container(abc.Iterator, frame.item(mapping) if name == "values" else _pair(frame, mapping), shape)


def _read(frame: Frame, receiver: Value, name: str, call: Arguments) -> Value:
    """Handle a method that doesn't change its receiver."""
    shape = without(receiver.own_labels, Cause.ORDER)
    if receiver.is_a(abc.Mapping) or (receiver.type is None and receiver.place is not None):
        match name:
            case "get":
                key = call.first.constant
                # `Mapping.get` calls `__getitem__`.
                item = frame.call_special(receiver, "__getitem__", call.first) or frame.item(receiver, key)
                found = merge([item, *call.arguments[1:]]).plus(call.first.labels)
                is_passed = receiver.place is None and key in (receiver.fields or ()) and not found.may_be_none
                return found._replace(truth=True if is_passed else None)
            case "keys" | "values" | "items":
                return storing.flawed(frame, _view(frame, receiver, name), storing.VIEW if receiver.is_a(dict) else "")
            case "peekitem":
                return _pair(frame, receiver).plus(call.labels)
    if name in ("irange", "islice") and is_sorted(receiver):
        return storing.flawed(frame, container(abc.Iterator, frame.element(receiver), call.labels), storing.ITERATOR)
    if name == "copy" and receiver.is_a(*MUTABLE):
        return _copy(frame, receiver)
    if name in _SET_OPERATIONS:
        # These operations are commutative, so it doesn't matter which of several sets is the receiver.
        shape = without(shape | call.labels, Cause.ORDER, Cause.PICK)
        item = frame.element(receiver).mapped(lambda labels: without(labels, Cause.PICK))
        return container(kind_of_set(frame, receiver), item, shape)
    labels = receiver.all_labels() | without(call.labels, Cause.ORDER) | frame.run.items
    if name == "join":
        return Value(labels | frame.order_of(call.first, call.source(0)), str)
    return Value(labels if name in ("encode", "decode") else without(labels, Cause.ORDER), fields={})
