"""Describes what the functions of Python and of libraries do to abstract values."""

from __future__ import annotations

import ast
import numbers
import random
import re
import sys
from collections import Counter, OrderedDict, abc, defaultdict, deque
from datetime import datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import TYPE_CHECKING, Any, get_args
from uuid import UUID

from txraft.source_check import storing
from txraft.source_check.source import has_operator
from txraft.source_check.values import (
    APPENDING,
    ITEM,
    KEY,
    MUTABLE,
    NO_LABELS,
    NONE,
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
    opaque,
    origins,
    recast,
    without,
)
from txraft.util.fields import fields_of, is_dataclass, is_model

if TYPE_CHECKING:
    from txraft.source_check.frame import Frame

_CAUSES = {
    Cause.CLOCK: r"time\.(time|monotonic|perf_counter|process_time|thread_time|clock_gettime)(_ns)?|os\.times"
    r"|(datetime\.date(time)?|django\.utils\.timezone|arrow(\.api)?|pendulum)\.(now|utcnow|today)"
    r"|timeit\.(default_timer|timeit|repeat)|resource\.getrusage",
    Cause.RANDOM: r"(numpy\.)?random\.(?!seed|default_rng)[a-z_0-9]+|random\.SystemRandom|uuid\.uuid[1467]"
    r"|email\.utils\.make_msgid",
    Cause.SECRET: r"secrets\.(?!compare_digest)\w+|os\.(urandom|getrandom)|bcrypt\.gensalt|ssl\.RAND_bytes",
    Cause.ENVIRONMENT: r"os\.(getenvb?|getp?pid|gete?[ug]id|getlogin|getloadavg|cpu_count|uname)|uuid\.getnode"
    r"|socket\.(gethostname|getfqdn)|platform\.(node|uname)|getpass\.getuser|decouple\.config",
    Cause.ZONE: r"time\.(localtime|ctime|mktime)|datetime\.date\.fromtimestamp|email\.utils\.localtime"
    r"|(dateutil|tzlocal)[\w.]*\.(tzlocal|get_localzone)",
    Cause.HASH: r"builtins\.hash",
    Cause.ADDRESS: r"builtins\.id",
}
cause_of = re.compile("|".join(f"(?P<{cause.name}>{pattern})" for cause, pattern in _CAUSES.items())).fullmatch
_UNLESS_PASSED = {
    **{f"time.{each}": (Cause.CLOCK, 0, "") for each in ("localtime", "gmtime", "ctime", "asctime")},
    **({"gzip.compress": (Cause.CLOCK, 2, "mtime")} if sys.version_info < (3, 14) else {}),
    "time.strftime": (Cause.CLOCK, 1, ""),
    "email.utils.formatdate": (Cause.CLOCK, 0, "timeval"),
    "numpy.random.default_rng": (Cause.RANDOM, 0, "seed"),
    "datetime.datetime.fromtimestamp": (Cause.ZONE, 1, "tz"),
}
"""The functions that differ between servers unless they get an argument, each with its position and keyword."""
_DIGESTS = re.compile(r"hmac\.digest|(zlib|binascii)\.(crc32|adler32)|uuid\.uuid[35]").fullmatch
_HASHERS = re.compile(r"(hashlib|blake2|sha3)\.(openssl_)?(new|md5|sha\w+|blake2[bs])|hmac\.(new|HMAC)").fullmatch
_ENCODERS = re.compile(
    r"builtins\.(str|repr|ascii|format|bytes|hex|abs|int)|(json|pickle)\.dumps|(base64|binascii)\.\w+"
    r"|(zlib|gzip|bz2|lzma)\.compress|urllib\.parse\.quote\w*"
).fullmatch
_TEXTUAL = re.compile(r"(en|de)code|hex|lower|upper|casefold|title|[lr]?(strip|just)|replace|remove\w+fix").fullmatch
"""Like `_ENCODERS`, these methods of strings keep all labels, while the result of any other call is `opaque`."""
_CLASSES = range, int, float, str, Decimal, Fraction, datetime, timedelta, UUID
_KINDS = {f"{it.__module__}.{it.__name__}": it for it in _CLASSES} | {"datetime.datetime.fromtimestamp": datetime}
_NAIVE, _LOCAL = datetime.min, object()
"""The `live` of a datetime that certainly has no time zone, and of one just converted to the host's time zone."""
_TESTS_ZONE = re.compile(r"\.tzinfo|utcoffset|is_naive|is_aware").search

_SEQUENCES = {"builtins.list": list, "builtins.tuple": tuple, "collections.deque": deque} | dict.fromkeys(
    ("builtins.iter", "builtins.reversed", "itertools.chain", "itertools.cycle"), abc.Iterator
)
_REGROUPS = re.compile(r"itertools\.(?!count|repeat|tee|islice)[\w.]+").fullmatch
_DICTS = {"dict": dict, "collections.OrderedDict": OrderedDict, "collections.Counter": Counter}
_SPECIAL_METHODS = {f"builtins.{it}": f"__{it}__" for it in ("abs", "bool", "float", "hash", "int", "len", "next")}
_COMPARES = re.compile(r"builtins\.(sorted|min|max)|heapq\.\w+|bisect\.insort\w*").fullmatch
_TIED = re.compile(
    r"(^|: |return )-?((?P<len>len)\([^()]*(\([^()]*\)[^()]*)*\)|[\w.\[\]]+\.((?P<count>count)(\(\w+\))?"
    r"|(?P<table>\w+)(\[[\w.]+\]|\.get(\([\w.]+(?P<default>, [^()]*)?\))?)))$"
).search
"""Finds a `key` that is a length, a count, or an entry of a table such as `self.scores[name]`."""
_TEXT_METHODS = {"builtins.str": ("__str__", "__repr__"), "builtins.repr": ("__repr__",)}
_CALLERS = "builtins.", "functools.", "itertools.", "heapq.", "re."
"""The modules whose functions immediately call a function that they get."""
_CHANGE_ARGUMENT = re.compile(r"heapq\.heap(push|pop|ify|replace|pushpop)|bisect\.insort\w*|random\.shuffle").fullmatch

_CHANGING = {*APPENDING, *REMOVING, "add", "reverse", "rotate", "setdefault", "sort", "subtract", "update"}
_CHANGING |= {"difference_update", "intersection_update", "symmetric_difference_update"}
_SET_OPERATIONS = {"difference", "intersection", "symmetric_difference", "union"}


class _Hasher(list[bytes]):
    """The class of an object of `hashlib` or `hmac`. Like a list, it depends on the order of what is added."""


def call_function(frame: Frame, name: str, call: Arguments) -> Value:
    """Return the result of a library's function or class, such as `builtins.sorted`. `name` is empty if unknown."""
    if name in _SPECIAL_METHODS and (own := frame.call_special(call.first, _SPECIAL_METHODS[name])):
        return own
    if _HASHERS(name) or _DIGESTS(name):
        kind = _Hasher if _HASHERS(name) else UUID if name.startswith("uuid.") else None
        return container(kind, shape=_digested(call.labels) | frame.run.items)
    labels = (call.labels if _ENCODERS(name) else opaque(call.labels)) | _differences(frame, name, call)
    labels |= frame.text_of(call.first, call.source(0), *_TEXT_METHODS[name]) if name in _TEXT_METHODS else NO_LABELS
    if name == "functools.partial":
        bound = (Callee(it.function, (*it.bound, *call.arguments[1:]), it.is_cached) for it in call.first.callees)
        wrapped = call.first.name if cause_of(call.first.name) else ""
        return Value(callees=() if call.keywords else (*bound,), name=wrapped)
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
    # A keyword often becomes an attribute, as with `SimpleNamespace`, and doesn't affect the other attributes.
    named = {key: Value(without(each.all_labels(), Cause.ORDER)) for key, each in call.keywords.items()}
    labels -= labels_of(named.values()) - labels_of(call.arguments)
    live = _zone_of_result(name, call) if name.startswith("datetime.") else UNKNOWN
    return found or Value(labels | labels_of(results) | frame.run.items, _KINDS.get(name), live, fields=named)


def _digested(labels: Labels) -> Labels:
    """Return the labels of a digest. Unlike a list or a text, it differs completely if the order of its data does."""
    return without(labels, Cause.ORDER) | recast(origins(labels, Cause.ORDER), Cause.PICK)


def _differences(frame: Frame, name: str, call: Arguments) -> Labels:
    """Return the label for a function that differs between servers."""
    if (row := _UNLESS_PASSED.get(name)) and _is_omitted(call, *row[1:]):
        cause = row[0]
    elif (match := cause_of(name)) and not (name == "builtins.hash" and _has_stable_hash(frame, call.first)):
        cause = Cause[str(match.lastgroup)]
    else:
        return NO_LABELS
    if name.startswith("random.") and frame.run.seed is not None:
        return frame.run.seed
    return _zone(frame, name) if cause is Cause.ZONE else frame.origin(cause, name)


def _is_omitted(call: Arguments, position: int, keyword: str) -> bool:
    """Return whether an argument is certainly missing or None."""
    given = call.keywords.get(keyword) or [*call.arguments[position:], NONE][0]
    return not call.is_partial and given.is_none


def _has_stable_hash(frame: Frame, value: Value, depth: int = 4) -> bool:
    """Return whether each process computes the same hash. That of a string, None, a date or a plain enum differs."""
    if is_dataclass(value.type) or is_model(value.type) or hasattr(value.type, "_fields"):
        parts = [frame.attribute(value, each.name) for each in fields_of(value.type)]
    elif value.is_a(tuple, frozenset):
        parts = [*value.entries.values()]
        parts = parts or [Value(kind=each) for each in get_args(value.kind) if each is not ...] or [frame.item(value)]
    else:
        return value.is_a(numbers.Number, UUID, timedelta, datetime) and not _is_naive(value)
    return depth > 0 and all(not each.may_be_none and _has_stable_hash(frame, each, depth - 1) for each in parts)


def _zone(frame: Frame, name: str) -> Labels:
    """Return the label for a use of the host's time zone, unless the program sets that zone."""
    return NO_LABELS if "tzset()" in frame.run.project.text else frame.origin(Cause.ZONE, name)


def _is_naive(value: Value) -> bool:
    return type(value.live) is datetime and value.live.tzinfo is None and type(value.place) is not State


def _zone_of_result(name: str, call: Arguments) -> object:
    """Return `_NAIVE`, `_LOCAL` or `UNKNOWN` for the result of a function."""
    match name.removeprefix("datetime.datetime"), [*call.arguments[1:], NOTHING][0]:
        case "", _ if _is_omitted(call, 7, "tzinfo"):
            return _NAIVE
        case ".strptime", Value(live=str(pattern)) if "%z" not in pattern:
            return _NAIVE
        case ".utcfromtimestamp", _:
            return _NAIVE
    return _LOCAL if name == "datetime.datetime.fromtimestamp" else UNKNOWN


def _use_zone(frame: Frame, moment: Value, name: str, call: Arguments, result: Value) -> Value:
    """Return the result of `timestamp`, `astimezone`, `strftime` or `replace`, given that of an unknown method."""
    if name == "replace":
        is_naive = ("tzinfo" in call.keywords or _is_naive(moment)) and _is_omitted(call, 7, "tzinfo")
        return result._replace(live=_NAIVE) if is_naive else result
    if name == "strftime":
        return result.plus(_zone(frame, "strftime's %s") if call.first.constant == "%s" else ())
    if name == "astimezone" and _is_omitted(call, 0, "tz"):
        return result._replace(live=_LOCAL).plus(_zone(frame, "astimezone()"))
    # Code that tests for a time zone may treat a naive datetime in another branch.
    if _is_naive(moment) and not any(map(_TESTS_ZONE, frame.module.lines)):
        return result.plus(_zone(frame, "a naive datetime"))
    # Converting the host's time back gives the same moment on each host.
    return result._replace(labels=without(result.labels, Cause.ZONE)) if moment.live is _LOCAL else result


def _callbacks(frame: Frame, call: Arguments) -> list[Value]:
    """Call the functions among the arguments, such as a `key`, with the items of the other arguments."""
    values = [*call.arguments, *call.keywords.values()]
    items = [frame.element(each) for each in call.arguments if not (each.callees or each.name)]
    results = [frame.call(each, Arguments.of(*items, is_partial=True)) for each in values if each.callees]
    if (key := call.keywords.get("key", NOTHING)).name and items and (frame.is_plain(items[0]) or cause_of(key.name)):
        results.append(frame.call(key, Arguments.of(items[0])))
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
        case "isinstance" | "callable" | "hasattr", _:
            return NOTHING
        case "typing.cast" | "mappingproxy" | "types.MappingProxyType", _:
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
    if kind := _DICTS.get(short.removesuffix(".fromkeys")):
        order = frame.order_of(call.first, call.source(0))
        shape = opaque(labels_of(call.arguments)) | frame.run.items | (order if kind is OrderedDict else NO_LABELS)
        # The keys of the positional argument are unknown.
        entries = {ITEM: NOTHING} if call.arguments or call.is_partial else {}
        return Value(kind=kind, fields={SHAPE: Value(shape), **entries, **call.keywords}, key_order=order)
    if short == "collections.defaultdict":
        return container(defaultdict, frame.call(call.first, Arguments.of()), frame.run.items)
    is_builtin = short in ("set", "frozenset", "sorted", "filter", "map", "zip", "enumerate")
    if not (is_builtin or name in _SEQUENCES or _REGROUPS(name)):
        return None
    sources = [(each, call.source(at)) for at, each in enumerate(call.arguments) if not (each.callees or each.name)]
    items = [frame.element(each) for each, _ in sources]
    order = NO_LABELS.union(*(frame.order_of(*each) for each in sources))
    shape = NO_LABELS.union(frame.run.items, *(without(each.own_labels, Cause.ORDER) for each, _ in sources))
    if short in ("set", "frozenset", "sorted"):
        kind = {"set": set, "frozenset": frozenset, "sorted": list}[short]
        return container(kind, merge(items), shape | labels_of(results) | _ties(frame, call, results))
    if short in ("zip", "enumerate"):
        row = [Value(labels_of(call.arguments[1:]), int), *items[:1]] if short == "enumerate" else items
        if order:
            # Which item gets which number depends on the order. It is harmless to use only one of the two.
            row[0] = row[0].plus(recast(order, Cause.PICK))
        return container(abc.Iterator, Value(kind=tuple, fields=dict(enumerate(row))), shape | order)
    if name == "itertools.chain.from_iterable" and items:
        order |= frame.order_of(items[0], call.source(0))
    if short == "map":
        return container(abc.Iterator, merge(results or [Value(labels_of(items))]), shape | order)
    items = items if is_builtin or name in _SEQUENCES else [Value(opaque(call.labels))]
    return container(_SEQUENCES.get(name, abc.Iterator), merge(items), shape | order | labels_of(results))


def _sorted_class(name: str) -> Any:
    kind = getattr(sys.modules.get("sortedcontainers"), name, None)
    return kind if isinstance(kind, type) else None


def kind_of_set(frame: Frame, operand: Value) -> Any:
    """Return the class of a set operation's result, given its left operand."""
    return operand.type if is_sorted(operand) or frame.is_plain(operand) else set


def kind_of_result(left: Value, operator: ast.operator, right: Value) -> Any:
    """Return the class of the result of arithmetic, or of an operation on strings. None if it is unknown."""
    kinds = {each.type for each in (left, right) if not each.is_a(int)}
    if kinds in (set(), {float}, {float, None}):
        # `//` gives a whole number, which isn't rounded in a sum.
        return float if isinstance(operator, ast.Div) or (kinds and not isinstance(operator, ast.FloorDiv)) else int
    return kinds.pop() if len(kinds) == 1 and kinds <= {str, Decimal, Fraction} else None


def _select(frame: Frame, name: str, call: Arguments, results: list[Value]) -> Value | None:
    """Handle the functions that return an item or a property of a collection."""
    first, source = call.first, call.source(0)
    match name:
        case "builtins.len" | "builtins.bool":
            return Value(opaque(first.own_labels), int)
        case "builtins.sum" if (item := frame.item(first)).is_a(numbers.Number):
            order = frame.order_of(first, source) if item.is_a(float) else NO_LABELS
            return Value(opaque(call.labels) | frame.run.items | recast(order, Cause.ROUNDING), item.type)
        case "builtins.round":
            return Value(without(call.labels, Cause.ROUNDING), first.kind if len(call.arguments) > 1 else int)
        case "builtins.min" | "builtins.max":
            found = call.arguments if len(call.arguments) > 1 else [frame.element(first)]
            ties = recast(_ties(frame, call, results, picks=True), Cause.PICK) if len(found) == 1 else NO_LABELS
            return merge([*found, call.keywords.get("default", found[0])]).plus(labels_of(results) | ties)
        case "heapq.nsmallest" | "heapq.nlargest" if ties := recast(_ties(frame, call, results, 1), Cause.PICK):
            return container(list, Value(call.labels | labels_of(results) | ties))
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
            fields = {key: storing.converted(it) for key, it in call.keywords.items()}
            return Value(labels, first.kind, fields=fields, built=first.built)
    return None


def _ties(frame: Frame, call: Arguments, results: list[Value], at: int = 0, picks: bool = False) -> Labels:
    """Return the order of the set in argument `at` if it breaks the ties of a `key`: a length, a count or a sum."""
    key = next((each.value for each in getattr(call.node, "keywords", ()) if each.arg == "key"), None)
    order = frame.order_of(call.arguments[at], call.source(at)) if key and call.arguments[at:] else NO_LABELS
    function = next((each.function.node for each in call.keywords.get("key", NOTHING).callees), key)
    if not (order and key and frame.function and (match := _TIED(ast.unparse(function or key)))):
        return NO_LABELS
    is_of_state = (match["len"] or match["default"]) and State in map(type, labels_of(results))
    if picks and function is key and (is_of_state or getattr(key, "attr", "") == "count"):
        return order
    text, name = frame.run.project.text, match["len"] or rf"\.{match['count'] or match['table']}\b"
    getter, read = getattr(function, "name", rf"{name}\.get"), rf"{name}(?!\[[^]]+\] [+-]?= )"
    # Code that reads the key again may only want its value, or may test for a tie or a majority.
    rest = ast.unparse(frame.function.node).replace(ast.unparse(call.node or key), "")
    if re.search(rf"{read}|\b{re.escape(ast.unparse(key))}\(", rest):
        return NO_LABELS
    if not match["table"]:
        return NO_LABELS if "swith(" in text else order  # The longest prefix or suffix of a text is unique.
    is_tested = re.search(rf"{read}.*([=!]= (?!0)|[*/] 2\b|(?i:quorum|majority))|2 \* .*{name}", text)
    # Positions that a loop shifts stay unique.
    is_shifted = re.search(rf"for .*:\n(.*if .*\n)?.*{name}.*\] [+-]= 1\n", text)
    is_sum = re.search(rf"{name}\[[^]]+\] (\+=|= [\w.]*({name}\.get|{getter})\(.*\) [+-])", text)
    return order if is_sum and not (is_tested or is_shifted) else NO_LABELS


def _copy(frame: Frame, value: Value) -> Value:
    """Return a shallow copy of a container."""
    known = {key: frame.item(value, key) for key in (*value.entries, ITEM)}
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
    name = "append" if name == "update" and receiver.type is _Hasher else name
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
        frame.change(call.first, call.source(0), Store("reverse", Value(generator.own_labels)))
    return _draw(frame, generator, call, source, NOTHING)


def _draw(frame: Frame, generator: Value, call: Arguments, source: ast.expr, drawn: Value) -> Value:
    is_seeded = not origins(generator.own_labels, Cause.RANDOM)
    if type(generator.place) is Variable and generator.is_a(random.Random) and is_seeded:
        frame.change(generator, source, Store("next"))
    return Value(drawn.labels | generator.own_labels | without(call.labels, Cause.ORDER), fields={})


def _change(frame: Frame, receiver: Value, name: str, call: Arguments, source: ast.expr) -> Value:
    """Handle a method that changes a container."""
    key, key_labels = call.first.constant, without(call.first.labels, Cause.ADDRESS)
    if name == "sort":
        stored = Value(labels_of(_callbacks(frame, call._replace(arguments=[receiver]))))
        if receiver.fields and SHAPE in receiver.fields:
            # The list may already be in the state, inside another object.
            frame.effects.sorted |= origins(receiver.own_labels, Cause.ORDER)
            receiver.fields[SHAPE] = Value(without(receiver.fields[SHAPE].labels, Cause.ORDER))
        frame.change(receiver, source, Store(name, key=stored))
    elif name == "setdefault":
        default = call.arguments[1] if len(call.arguments) > 1 else NOTHING
        frame.change(receiver, source, Store(name, default, call.source(1), call.first, call.source(0)))
        return frame.item(receiver, key).plus(key_labels)
    elif name in REMOVING:
        found = frame.item(receiver, key) if receiver.is_a(abc.Mapping) else frame.pick(receiver, source)
        found = _pair(frame, receiver) if name == "popitem" else found
        frame.change(receiver, source, Store(name, key=call.first))
        return merge([found, *call.arguments[1:]]).plus(key_labels)
    elif name in ("extend", "extendleft", "update", "subtract") or name.endswith("_update"):
        frame.extend(receiver, source, merge([*call.arguments, *call.keywords.values()]), call.source(0), name)
    else:
        stored = merge([*call.arguments[-1:], *call.keywords.values()])
        frame.change(receiver, source, Store(name, stored, call.source(max(len(call.arguments) - 1, 0))))
    return NOTHING


def _pair(frame: Frame, mapping: Value) -> Value:
    return Value(kind=tuple, fields={0: key_of(mapping), 1: frame.item(mapping)})


def _view(frame: Frame, mapping: Value, name: str) -> Value:
    """Return the result of `keys`, `values` or `items`."""
    shape = mapping.own_labels | frame.order_of(mapping, None)
    if name == "keys":
        return container(_sorted_class("SortedSet") if is_sorted(mapping) else abc.KeysView, key_of(mapping), shape)
    return container(abc.Iterator, frame.item(mapping) if name == "values" else _pair(frame, mapping), shape)


def _read(frame: Frame, receiver: Value, name: str, call: Arguments) -> Value:
    """Handle a method that doesn't change its receiver."""
    if receiver.is_a(abc.Mapping) or (receiver.type is None and receiver.place is not None):
        match name:
            case "get":
                key = call.first.constant
                # `Mapping.get` calls `__getitem__`.
                item = frame.call_special(receiver, "__getitem__", call.first) or frame.item(receiver, key)
                found = merge([item, *call.arguments[1:]]).plus(without(call.first.labels, Cause.ADDRESS))
                is_passed = receiver.place is None and key in (receiver.fields or ()) and not found.may_be_none
                return found._replace(truth=True if is_passed else None)
            case "keys" | "values" | "items":
                return storing.flawed(frame, _view(frame, receiver, name), storing.VIEW if receiver.is_a(dict) else "")
            case "most_common" if order := frame.order_of(receiver, None):
                # Among equal counts, the earlier key comes first.
                picked = key_of(receiver).plus(recast(order, Cause.PICK) if call.arguments else ())
                pair = Value(kind=tuple, fields={0: picked, 1: frame.item(receiver)})
                return container(list, pair, NO_LABELS if call.arguments else order)
            case "peekitem":
                return _pair(frame, receiver).plus(call.labels)
    if name in ("irange", "islice") and is_sorted(receiver):
        return storing.flawed(frame, container(abc.Iterator, frame.element(receiver), call.labels), storing.ITERATOR)
    if name == "__len__":
        return Value(opaque(receiver.own_labels), int)
    if name == "copy" and receiver.is_a(*MUTABLE):
        return _copy(frame, receiver)
    if name in _SET_OPERATIONS:
        # These operations are commutative, so it doesn't matter which of several sets is the receiver.
        shape = without(opaque(receiver.own_labels | call.labels), Cause.PICK)
        item = frame.element(receiver).mapped(lambda labels: without(labels, Cause.PICK))
        return container(kind_of_set(frame, receiver), item, shape)
    labels = receiver.all_labels() | call.labels | frame.run.items
    if name in ("digest", "hexdigest"):
        return Value(_digested(labels))
    if name in ("join", "format"):
        listed = ((each, at) for at, each in enumerate(call.arguments) if name == "join" or each.is_a(abc.Set))
        return Value(labels.union(*(frame.order_of(each, call.source(at)) for each, at in listed)), str)
    result = Value(labels if _TEXTUAL(name) else opaque(labels), fields={})
    is_of_time = name in ("timestamp", "astimezone", "strftime", "replace")
    return _use_zone(frame, receiver, name, call, result) if is_of_time else result
