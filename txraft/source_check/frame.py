"""What the user's code can do in a call: read containers and attributes, change objects, and use labelled values."""

from __future__ import annotations

import abc as abstract
import ast
import enum
import re
import types
from collections import OrderedDict, UserDict, UserList, abc, deque
from typing import TYPE_CHECKING, Any

import attrs

from txraft.source_check import lookups, memos, models, storing
from txraft.source_check.ledger import Finding, Write
from txraft.source_check.names import bind, callee_of, member_of, value_of
from txraft.source_check.raises import Change, is_housekeeping
from txraft.source_check.source import Function, Module, Site, only_logs
from txraft.source_check.values import (
    APPENDING,
    ITEM,
    KEY,
    MUTABLE,
    NO_LABELS,
    NOTHING,
    REMOVING,
    SHAPE,
    Arguments,
    Cause,
    Labels,
    Origin,
    State,
    Store,
    Value,
    Variable,
    is_class,
    item_kind,
    items_in,
    key_of,
    merge,
    mix,
    origins,
    recast,
    within,
    without,
)

if TYPE_CHECKING:
    from txraft.source_check.run import Run

CHANGES = "<changes>"
"""A pseudo-variable whose labels are the `Change`s that may have happened on the way to the current statement."""
UNKEPT = "<unkept>"
"""Like `CHANGES`, but since the last `keep_changes()`, and including housekeeping and called functions' changes."""
CONTAINERS = dict, list, deque, UserDict, UserList
"""The bases that store the items of a user's container themselves."""
_HAS_ONE = re.compile(r"[=!]= 1\b|(> 1|>= 2):\s+(raise|return)").search
"""Finds a test that a length is 1."""
_IGNORES_TIES = re.compile(
    r"\* 2 [<>]|\b2 \* \w+ [<>]|[<>]=? \S+ //? 2\b|len\(\w+\) ([=!]=|>) 1\b|\[1\] ([=!]=|>) \S+\[1\]"
    r"|most_common\(\)\[0\]\[1\]|for _, \w+ in \S+most_common"
).search
"""Finds code for which the order of a tally's keys is irrelevant: it requires one winner, or only reads the counts."""
_IS_EMPTY = re.compile(r"(.*, )?(0|False|\[\]|\{\}|(set|list|dict|[\w.]*deque)\(\))\)?").fullmatch
_CACHE = ". If that is only a cache, leave it out in __getstate__, and reset it in __setstate__"

Locals = dict[str, Value]


class Mode(enum.IntEnum):
    """What kind of code is running."""

    COMMAND = enum.auto()
    QUERY = enum.auto()
    """Code that only one server runs, so it may read a clock, but must not change the state."""
    LEADER = enum.auto()
    """Like `QUERY`, but it may also depend on variables outside the state."""
    SETUP = enum.auto()
    """Code that is only run to learn its values, such as a declaration."""


@attrs.define
class Effects:
    """
    What a call does besides returning a value.

    :ivar matters: whether it changes the state or raises an exception, so that calling it is a decision about them.
    :ivar accidents: the findings for its exceptions that leave a change, unless a caller undoes that change.
    :ivar losses: the findings for its exceptions that undo a deliberate change, unless a caller catches them.
    :ivar unkept: the labels of `UNKEPT` when it returns.
    :ivar keeps: whether it calls `keep_changes`.
    :ivar unstorable: the finding for each place where it leaves a flawed value, or None if it may remove that value.
    :ivar overwritten: what it adds to `Run.overwritten`.
    :ivar unsorted: each place where it stores something in a set's order, paired with that order's label.
    :ivar sorted: the places that it sorts, and the labels of the orders that it thereby removes.
    :ivar always_raises: whether each of its paths ends with an exception, and one of those is a refusal.
    """

    matters: bool = False
    changes_variable: bool = False
    change_count: int = 0
    accidents: list[Finding] = attrs.Factory(list)
    losses: list[Finding] = attrs.Factory(list)
    unkept: Labels = NO_LABELS
    keeps: bool = False
    overwritten: Labels = NO_LABELS
    unsorted: Labels = NO_LABELS
    sorted: Labels = NO_LABELS
    always_raises: bool = False
    unstorable: dict[State, Finding | None] = attrs.Factory(dict)

    def include(self, called: Effects) -> None:
        """Add those effects of a called function that hold for its caller, too."""
        self.matters |= called.matters
        self.changes_variable |= called.changes_variable
        self.change_count += called.change_count
        self.accidents += called.accidents
        self.losses += called.losses
        self.unstorable |= called.unstorable
        self.unsorted |= called.unsorted
        self.sorted |= called.sorted


@attrs.define
class Loop:
    """A running loop, with the label of its item if it iterates over a set, and the variables at each early exit."""

    node: ast.For | ast.While
    item: Labels
    breaks: list[Locals | None] = attrs.Factory(list)
    continues: list[Locals | None] = attrs.Factory(list)


class Frame(abstract.ABC):
    """
    One call of a function, or the declaration of a variable. `Interpreter` adds the syntax.

    :ivar locals: None while the current statement can't be reached.
    :ivar conditions: the labels of the conditions that lead to the current statement.
    :ivar tests: the labels of those conditions whose blocks contain the statement.
    :ivar changes_at_test: for each variable, the labels of `UNKEPT` at the last condition that depends on it.
    :ivar miss: a memo whose missing entry the current block has filled, and where.
    :ivar receiver: the first argument, which in a method is `self`.
    :ivar is_accepted: whether the current statement has the comment that accepts findings.
    :ivar destination: the place in the state where this call has last stored a value.
    """

    def __init__(self, run: Run, module: Module, title: str, function: Function | None = None) -> None:
        self.run, self.module, self.title, self.function = run, module, title, function
        self.locals: Locals | None = {}
        self.conditions = self.tests = NO_LABELS
        self.changes_at_test: dict[Variable, Labels] = {}
        self.miss: tuple[Variable, Site] | None = None
        self.statement: Any = function.node if function else ast.Pass(lineno=1, end_lineno=1)
        self.is_accepted = self.is_declaration = False
        self.effects = Effects()
        self.receiver = NOTHING
        self.loops: list[Loop] = []
        self.destination: State | None = None

    @abstract.abstractmethod
    def call(self, callee: Value, call: Arguments, is_repeated: bool = False) -> Value:
        """
        Call any value.

        :param is_repeated: don't reuse an earlier result, because the call changes a local object.
        """

    def move_to(self, statement: Any) -> None:
        """Make this the current statement."""
        self.statement, self.is_accepted = statement, self.module.is_accepted(statement)

    @property
    def site(self) -> Site:
        return Site(self.module.file, self.statement.lineno, self.title)

    def origin(self, cause: Cause, name: str) -> Labels:
        """Return the label for a value that differs between servers, and arises in the current statement."""
        return NO_LABELS if self.is_accepted else frozenset([Origin(cause, name, self.site)])

    def accepted(self, value: Value) -> Value:
        """Return a value without the labels that the current statement's comment accepts."""
        if not self.is_accepted:
            return value
        return value.mapped(lambda labels: (each for each in labels if type(each) not in (Origin, Variable)))

    # -- effects

    def use(self, labels: Labels) -> None:
        """Record that the state or a result depends on these labels."""
        if labels and not self.is_accepted and self.run.mode in (Mode.COMMAND, Mode.QUERY):
            self.run.ledger.use(labels, self.run.entry[0] if self.run.mode is Mode.COMMAND else None)

    def change(self, target: Value, node: Any, store: Store) -> None:
        """Change an object, which may be in the state, in a variable, or local. `node` is its expression."""
        order = origins(store.key.labels, Cause.ORDER)
        if store.how in APPENDING and store.value is not None:
            # Each item may have a list of its own, as in `self.inboxes[user].append(text)`.
            order |= recast(store.value.all_labels() & self.run.items - target.own_labels, Cause.ORDER)
            # The item's position may select the list, as in `teams[at % 2].append(name)`.
            order |= origins(target.labels, Cause.PICK) if store.value.all_labels() & self.run.items else NO_LABELS
        if self.run.stores_objects and target.is_a(OrderedDict) and store.how in ("=", "setdefault", "move_to_end"):
            order |= recast(store.key.all_labels() & self.run.items - target.own_labels, Cause.ORDER)
        if type(target.place) is State:
            self._change_state(target, node, store, order)
            self._note_stored(target, store)
        elif type(target.place) is Variable and not self.is_accepted and self.run.mode is not Mode.SETUP:
            write, self.effects.changes_variable = self._kind_of_write(target.place, store), True
            self.run.ledger.writes.setdefault(target.place, {}).setdefault(write, set()).add(self.site)
            if write is Write.MEMO and memos.is_miss(self, target.place):
                self.miss = target.place, self.site
            is_new = store.how == "replace" and store.value and target.place not in store.value.all_labels()
            if is_new or store.how == "clear":
                self.reset(target)
        if target.fields is not None and store.how != "replace":
            self._remember(target.fields, store, order, is_state=type(target.place) is State)
        if store.value and target.place is None and store.how not in ("=", "replace") and not target.is_a(*CONTAINERS):
            # `random.shuffle` and inherited methods such as `update` store through the user's own method.
            method = "add" if target.is_a(abc.Set) else "insert" if store.how in APPENDING else "__setitem__"
            items, self.run.items = self.run.items, self.run.items | (each := recast(order, Cause.EACH))
            self.call_special(target, method, *[store.key] * (method != "add"), store.value.plus(each))
            self.run.items = items

    def _remember(self, fields: dict[Any, Value], store: Store, order: Labels, is_state: bool) -> None:
        """Let later reads of a container see what is stored in it."""
        if is_state:
            # Only the class matters, because the labels have been judged already.
            if store.value is not None:
                fields.setdefault(ITEM, Value(kind=store.value.kind, callees=store.value.callees, fields={}))
            return
        name = ITEM if store.key.constant is None else store.key.constant
        conditions = self.conditions if name is ITEM and not self.is_accepted else NO_LABELS
        fields[SHAPE] = fields.get(SHAPE, NOTHING).plus(order | conditions)
        fields[KEY] = fields.get(KEY, NOTHING).plus(store.key.all_labels() - order)
        if store.value is not None:
            is_added = name in fields and (name is ITEM or store.how != "=")
            fields[name] = mix([self._assigned(store.value), *([fields[name]] if is_added else [])])
        elif name is not ITEM and store.how == "pop":
            fields.pop(name, None)

    def reset(self, target: Value) -> None:
        """Note that a variable's earlier value doesn't matter to the rest of this entry."""
        if type(target.place) is Variable and (target.place.is_attribute or not self.conditions):
            self.run.overwritten.add(target.place)

    def _change_state(self, target: Value, node: Any, store: Store, order: Labels) -> None:
        assert type(target.place) is State and self.locals is not None
        self.effects.matters = True
        self.effects.change_count += 1
        self.run.has_state |= store.how != "replace" or not isinstance(self.statement, ast.AugAssign)
        stored = (store.value or NOTHING).all_labels()
        labels = order | stored | store.key.all_labels() | target.labels
        text = ast.unparse(node) if node else target.place.name
        # A set's order is judged at the end of the command, which may still sort this place.
        self.use(labels - (order := origins(labels, Cause.ORDER)) | self.conditions)
        if order and not self.is_accepted:
            self.effects.unsorted |= {(target.place, each) for each in order}
        elif store.how == "sort" or (store.node and target.place in stored and self.has_text("sorted(")):
            self.effects.sorted |= target.labels | {target.place}
            self.run.ledger.key_orders.pop(target.place, None)
        if store.how == "replace" and store.value and store.value.key_order:
            self.run.ledger.key_orders[target.place] = store.value.key_order
        if self.run.mode in (Mode.QUERY, Mode.LEADER) and not self.is_accepted:
            entry, why = self.run.entry
            subject = "" if entry == self.title else f"is called by {entry}, which "
            is_plain = self.is_plain(Value(kind=target.place.owner))
            self.run.ledger.add(Finding(self.site, subject + why.format(text) + (_CACHE if is_plain else "")))
        elif self.run.mode is Mode.COMMAND:
            self.run.ledger.changed.add(target.place)
            is_keyed = store.how in ("=", "setdefault") and store.key.is_a(int, float) and target.is_a(dict)
            if is_keyed and not (self.is_accepted or target.place.depth):
                self.run.ledger.number_keys[target.place] = self.site
            self.note_change(UNKEPT, text)
            if not is_housekeeping(store, labels, self.tests):
                self.note_change(CHANGES, text)

    def _note_stored(self, target: Value, store: Store) -> None:
        """Record the class of what a change puts into the state, and whether a snapshot can hold it."""
        assert type(target.place) is State
        place, project = target.place, self.run.project
        if store.how in (*REMOVING, "=", "replace"):
            self.effects.unstorable[place] = None
        if self.run.contents and store.value:
            self.run.contents.add_classes(store.value)
        is_item = target.is_a(*MUTABLE) and not self.is_plain(target)
        if store.value is None or place.owner is None or not (is_item or store.how == "replace"):
            return
        self.destination = place if store.how == "replace" else place.inner
        if self.run.contents:
            self.run.contents.add(self.destination, store.value, is_named=store.key.constant is not None)
        if not self.is_accepted and storing.must_be_storable(project, place.owner, place.name):
            for flaw in (*storing.flaws_in(project, store.key), *storing.flaws_in(project, store.value)):
                self.effects.unstorable[place] = Finding(flaw.site or self.site, f"stores {flaw.text}")

    def note_change(self, variable: str, target: str) -> None:
        """Add the current statement to the pseudo-variable `CHANGES` or `UNKEPT`."""
        if self.locals is not None:
            self.locals[variable] = self.locals.get(variable, NOTHING).plus([Change(self.statement, target)])

    def has_changed_since_test(self, variable: Variable) -> bool:
        """Return whether this call may have changed the state since its last condition on a variable."""
        changes = (self.locals or {}).get(UNKEPT, NOTHING).labels
        return not changes <= self.changes_at_test.get(variable.whole, changes)

    def keep_changes(self) -> None:
        """Note that a later exception won't undo the changes so far."""
        self.effects.keeps = True
        if self.locals is not None:
            self.locals[UNKEPT] = NOTHING

    def _kind_of_write(self, variable: Variable, store: Store) -> Write:
        if store.how in REMOVING or (store.value is not None and store.value.kind is types.NoneType):
            return Write.REMOVAL
        if variable.is_attribute and store.how == "replace" and store.node and _IS_EMPTY(ast.unparse(store.node)):
            return Write.REMOVAL
        is_memo = store.value is not None and store.node is not None and memos.is_memo(self, variable, store)
        return Write.MEMO if is_memo else Write.OTHER

    def extend(self, target: Value, node: Any, items: Value, items_node: Any, how: str) -> None:
        """Put all items of one container into another."""
        order = self.order_of(items, items_node) if how in APPENDING else NO_LABELS
        stored = self.item(items).plus(key_of(items).labels)
        self.change(target, node, Store(how, stored, items_node, Value(order)))

    def execute_sql(self, database: Value, labels: Labels) -> None:
        """Run a statement, which may change the state if a command runs it."""
        self.effects.matters = self.run.has_state = True
        # The order of the rows, or of the values for `IN`, rarely matters.
        self.use(without(labels, Cause.ORDER) | self.conditions)
        if self.run.mode is Mode.COMMAND and type(database.place) is State:
            self.run.ledger.changed.add(database.place)

    def set_attribute(self, owner: Value, name: str, value: Value, node: Any, value_node: Any = None) -> None:
        """Assign an attribute. `node` is the expression to name in a finding."""
        name = self._mangled(name)
        member = member_of(owner.type, name)[1] if owner.type else None
        if type(member) is property and (setter := callee_of(self.run.project, member.fset)):
            self.call(bind(Value(callees=(setter,)), owner), Arguments.of(value), is_repeated=True)
            return
        if storing.intercepts(owner.type, member):
            value = storing.converted(value)
        value = models.assigned(self, owner, name, value)
        target = lookups.attribute(self, owner, name, is_read=False)
        is_shared = owner.place is not None or type(owner.live) is Module or is_class(owner.live)
        if (is_shared and target.place is not None) or getattr(target.place, "is_attribute", False):
            self._replace(target._replace(labels=owner.labels), node, value, value_node)
        if owner.fields is not None and type(target.place) is not State:
            owner.fields[name] = self._assigned(value)
        elif owner.fields and owner.fields.get(name, NOTHING).place:
            del owner.fields[name]
        if self.run.contents and self.run.contents.is_plain(owner.type):
            self.run.contents.add(State(owner.type, name), value)
        models.check_assigned(self, owner, name)

    def delete_attribute(self, owner: Value, name: str) -> None:
        """Forget the flaw of an attribute's value."""
        name = self._mangled(name)
        self.effects.unstorable[State(owner.type, name)] = None
        if owner.fields and name in owner.fields:
            owner.fields[name] = storing.converted(owner.fields[name])

    def _replace(self, target: Value, node: Any, value: Value, value_node: Any) -> None:
        if type(target.place) is Variable and target.place.key is None:
            lookups.stored_in(self, target.place, self._assigned(value))
        self.change(target, node, Store("replace", value, value_node))

    def _assigned(self, value: Value) -> Value:
        """Return a value as the current statement stores it in a variable or in a local object."""
        value = self.accepted(value.plus(self.conditions))
        return value.mapped(lambda labels: map(self._as_constant, labels)) if self.is_declaration else value

    def _as_constant(self, label: Any) -> Any:
        if type(label) is not Origin or label.is_constant or label.cause in (Cause.ORDER, Cause.PICK, Cause.EACH):
            return label
        return Origin(label.cause, label.name, self.site, is_constant=True)

    def has_text(self, *texts: str) -> bool:
        """Return whether the current function's source contains one of these texts."""
        return self.function is not None and any(each in self.function.text for each in texts)

    # -- containers

    def attribute(self, owner: Value, name: str) -> Value:
        """Return an attribute of a value."""
        return self._checked(lookups.attribute(self, owner, self._mangled(name)))

    def is_plain(self, value: Value) -> bool:
        """Return whether a value is an object of a plain class, and the machine may store such objects."""
        return self.run.stores_objects and self.run.contents is not None and self.run.contents.is_plain(value.type)

    def call_special(self, owner: Value, name: str, *arguments: Value) -> Value | None:
        """Call a special method, such as `__getitem__`. Return None if the user hasn't written it."""
        is_python = type(getattr(owner.type, name, None)) is types.FunctionType
        if not (is_python and (method := self.attribute(owner, name)).callees):
            return None
        found = self.call(method, Arguments.of(*arguments), is_repeated=type(owner.place) is not State)
        is_of_base = name == "__iter__" and owner.place is None and owner.is_a(list, deque, UserList)
        return merge([found, owner]) if is_of_base and "sorted(" not in method.callees[0].function.text else found

    def text_of(self, value: Value, node: Any, *methods: str) -> Labels:
        """Return the labels that the text of a set or a plain object adds. The object's first of `methods` is used."""
        if value.is_a(set, frozenset):
            return self.order_of(value, node)
        name = next((each for each in methods if value.type and member_of(value.type, each)[0] is not object), "")
        if not name and self.is_plain(value) and not value.type.__subclasses__():
            return self.origin(Cause.ADDRESS, f"the default repr of {value.type.__name__}")
        return (self.call_special(value, name) or NOTHING).labels

    def _mangled(self, name: str) -> str:
        is_private = name.startswith("__") and not name.endswith("__") and "." in self.title
        return f"_{self.title.partition('.')[0].lstrip('_')}{name}" if is_private else name

    def _checked(self, value: Value) -> Value:
        if value.name in ("os.environ", "os.environb", "sys.argv"):
            return Value(self.origin(Cause.ENVIRONMENT, value.name))
        if self.run.reads is not None and value.place and not only_logs(self.statement):
            self.run.reads.update(each for each in value.labels if type(each) in (State, Variable))
        is_overwritten = type(value.place) is Variable and value.place in self.run.overwritten
        return value._replace(labels=value.labels - {value.place}) if is_overwritten else value

    def item(self, owner: Value, key: object = None) -> Value:
        """Return the item of a container for a constant key, or any of its items."""
        fields = owner.fields or {}
        found = mix(owner.entries.values()) if key is None else fields.get(key) or fields.get(ITEM, NOTHING)
        kind = item_kind(owner, key)
        if real := [value_of(self.run.project, each) for each in items_in(owner.live, key)]:
            sample = merge(real)
            found = found._replace(kind=found.kind or sample.kind, live=sample.live, callees=sample.callees)
            found = found._replace(flaw=sample.flaw)
        if self.run.contents and type(owner.place) is State and not kind:
            held = self.run.contents.at(owner.place.inner)
            if held is not NOTHING and not (key in fields and found.kind):
                found = found._replace(kind=held.kind)
        return within(owner, found._replace(kind=kind or found.kind, truth=None), key)

    def element(self, values: Value) -> Value:
        """Return any element that iterating over a value yields."""
        values = self.call_special(values, "__iter__") or values
        return key_of(values) if values.is_a(abc.Mapping) else self.item(values)

    def order_of(self, values: Value, node: Any) -> Labels:
        """Return the label of a set's order if iterating over a value follows that order."""
        values = self.call_special(values, "__iter__") or values
        if not values.is_a(set, frozenset) and values.type not in (abc.Set, abc.MutableSet):
            is_attribute = self.run.ledger.key_orders and type(values.place) is State and not values.place.depth
            stored = self.run.ledger.key_orders.get(values.place) if is_attribute else None
            keys = stored or values.key_order
            keys = NO_LABELS if keys and self.function and _IGNORES_TIES(self.function.text) else keys
            return origins(values.own_labels, Cause.ORDER) | keys
        # The order of numbers only depends on the set's history, which a snapshot doesn't save.
        if node is None or (self.item(values).is_a(int, float) and type(values.place) is not State):
            return NO_LABELS
        text = ast.unparse(node)
        has_one = self.function and f"len({text})" in self.function.text and _HAS_ONE(self.function.text)
        # A function that accepts several classes may sort a set in another branch.
        is_converted = self.has_text(f"isinstance({text},") and self.has_text("sorted(")
        return NO_LABELS if has_one or is_converted else self.origin(Cause.ORDER, text)

    def pick(self, values: Value, node: Any) -> Value:
        """Return the element of a container at some position."""
        order, loop = self.order_of(values, node), self.loops[-1].node if self.loops else None
        # A loop that empties a container takes each element.
        if order and isinstance(loop, ast.While) and ast.unparse(loop.test) in _not_empty(ast.unparse(node)):
            self.run.items |= recast(order, Cause.EACH)
            return self.element(values).plus(recast(order, Cause.EACH))
        return self.element(values).plus(recast(order, Cause.PICK))


def _not_empty(name: str) -> tuple[str, ...]:
    return name, f"len({name})", f"len({name}) > 0", f"len({name}) != 0"
