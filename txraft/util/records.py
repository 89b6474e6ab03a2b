"""
Takes apart and rebuilds dataclasses, attrs classes, msgspec structs and pydantic models, without running their code.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import repeat
from operator import attrgetter, or_, setitem
from types import MemberDescriptorType
from typing import Any

import msgspec

from txraft.util.fields import Field, fields_of, is_attrs, is_model, is_record, names_of, post_init_name
from txraft.util.written import written_code

MODEL_SLOTS = "__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__"
"""Where pydantic keeps the names of a model's explicitly set fields, its extras and its private attributes."""


class Record:
    """
    Reads and builds the instances of one dataclass, attrs class or struct, bypassing the class's own methods.

    :ivar fields: maps each field's name in encoded data to its attribute name. A struct may rename its fields.
    :ivar derived: the fields whose default depends on other fields.
    :ivar validated: the fields whose validator the constructor runs.
    :ivar slots: the attributes that aren't in `__dict__`.
    :ivar cached: the attributes that aren't stored, such as the result of a `cached_property`.
    :ivar is_value: whether the class is frozen and compares by value, so that an object's identity doesn't matter.
    """

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self.is_model = is_model(kind)
        self.fields = names_of(kind)
        self._defaults = {each.name: each for each in fields_of(kind) if each.has_default}
        self.derived = [each.name for each in fields_of(kind) if each.is_derived]
        self.validated = [it for it in fields_of(kind) if it.of_attrs and it.of_attrs.validator and not it.is_computed]
        caches = _cache_slots(kind)
        members = {name: value for base in reversed(kind.__mro__) for name, value in vars(base).items()}
        self.slots = {
            name: value
            for name, value in members.items()
            if isinstance(value, MemberDescriptorType) and name not in caches
            if name in MODEL_SLOTS or not name.startswith("__")
        }
        self.cached = {name for name, value in members.items() if isinstance(value, functools.cached_property)}
        self.cached |= {*caches, "__orig_class__"}  # `Box[int](...)` sets `__orig_class__`.
        if self.is_model:
            self.cached |= {*MODEL_SLOTS} - self.slots.keys()  # A `RootModel` may have these in its `__dict__`.
        self.has_dict = kind.__dictoffset__ != 0
        self._post_init = post_init_name(kind)
        self.has_post_init = self._post_init in members and not self.is_model
        self._descriptors = {name for name, value in members.items() if inspect.isdatadescriptor(value)}
        self.caches_hash = any(_HASH in _names_used(vars(base).get("__hash__")) for base in kind.__mro__)
        if self.is_model or not is_record(kind):
            # Even a frozen model can assign its private attributes.
            self.is_frozen = self.is_model and bool(kind.model_config.get("frozen"))
            has_eq = self.is_model and not kind.__private_attributes__
        elif is_attrs(kind):
            # All frozen attrs classes share one `__setattr__`, and `Field` is such a class.
            self.is_frozen, has_eq = kind.__setattr__ is Field.__setattr__, kind.__eq__ is not object.__eq__
        else:
            options = kind.__struct_config__ if issubclass(kind, msgspec.Struct) else kind.__dataclass_params__
            self.is_frozen, has_eq = options.frozen, options.eq
        self.is_value = bool(self.is_frozen and has_eq)

    def with_fields(self, names: Sequence[str], omitted: Iterable[str] = ()) -> Record:
        """
        Return a copy of this `Record` with which a snapshot stores only the fields `names`, in that order.

        Attributes that aren't fields are still stored, unless they are `omitted`.
        """
        other, keys = copy.copy(self), {name: key for key, name in self.fields.items()}
        other.fields = {keys[name]: name for name in names}
        other.cached = self.cached | (keys.keys() - {*names}) | {*omitted}
        return other

    def make(self, count: int, names: Iterable[str] = ()) -> list[Any]:
        """
        Create `count` blank objects of the class, without running its initialization code.

        They have no attributes, except that structs have placeholders: `set` or `unset` each field.

        :param names: the attributes that the objects of a class without fields will get.
        """
        if issubclass(self.kind, msgspec.Struct):
            return [*map(self.kind.__copy__, repeat(self._empty_struct, count))]
        if self.has_dict and (count > 1 or not self.is_model) and (self.fields or not hasattr(self.kind, "__del__")):
            # To save memory, Python shares attribute names among a class's instances, but only the names that the first
            # instance had. So populate a throwaway instance first.
            first = [object.__new__(self.kind)]
            for name in self.fields.values() or names:
                self.set(first, name, [None])
        records: list[Any] = [*map(object.__new__, repeat(self.kind, count))]
        self.reset_hashes(records)
        return records

    def reset_hashes(self, records: Sequence[object]) -> None:
        """Clear the hashes that attrs has cached (`cache_hash=True`), so that they are computed at their next use."""
        if self.caches_hash:
            deque(map(object.__setattr__, records, repeat(_HASH), repeat(None)), 0)

    @functools.cached_property
    def _empty_struct(self) -> object:
        """
        A struct with a placeholder in each field, which `make` copies to create blank objects.

        Only its constructor can create a struct, so this uses a subclass whose `__post_init__` does nothing.
        """
        kind = self.kind
        if self.has_post_init:
            kind = type(kind)(kind.__name__, (kind,), {"__post_init__": lambda _: None})
        # The placeholders are lists, so that the garbage collector tracks the copies.
        struct = kind(**{name: [] for name in self.fields.values()})
        vars(object)["__class__"].__set__(struct, self.kind)
        return struct

    def unset(self, records: Sequence[object], name: str) -> None:
        """Delete the placeholder that `make` has put into the field `name` of structs. A no-op for other records."""
        if issubclass(self.kind, msgspec.Struct):
            deque(map(self.slots[name].__delete__, records), 0)

    def names_in(self, record: object) -> tuple[str, ...]:
        """Return the names of the attributes that are set on an object, in its slots or its `__dict__`."""
        slots = [name for name in self.slots if self.have_slot([record], name)]
        return (*slots, *vars(record)) if self.has_dict else (*slots,)

    def have_slot(self, records: Sequence[object], name: str) -> bool:
        """Return whether a slot is set on all these objects. Unlike `hasattr`, this doesn't call `__getattr__`."""
        try:
            deque(map(self.slots[name].__get__, records), 0)
        except AttributeError:
            return False
        return True

    def mappings(self, records: Sequence[object], slots: Sequence[str] | None = None) -> list[dict[str, Any]]:
        """Return the attributes of each object by name, with all slots or only with `slots`. Don't change them."""
        slots = [*self.slots] if slots is None else slots
        if not slots:
            return [*map(vars, records)] if self.has_dict else [{}] * len(records)
        try:
            rows = zip(*[map(self.slots[name].__get__, records) for name in slots], strict=True)
            found = [*map(dict, map(zip, repeat(slots), rows))]
        except AttributeError:
            found = [{it: self.slots[it].__get__(one) for it in slots if self.have_slot([one], it)} for one in records]
        return [*map(or_, found, map(vars, records))] if self.has_dict else found

    def get(self, records: Sequence[object], name: str, dicts: Sequence[dict[str, Any]] = ()) -> list[Any]:
        """
        Return the value of the attribute `name` for each object in `records`.

        :param dicts: the `__dict__` of each object, if the caller has them already. This halves the time.
        """
        if name in self.slots:
            return [*map(self.slots[name].__get__, records)]
        return [*map(dict.__getitem__, dicts or map(vars, records), repeat(name))]

    def set(
        self, records: Sequence[object], name: str, values: Iterable[object], dicts: Sequence[dict[str, Any]] = ()
    ) -> None:
        """Set the attribute `name` of each object to the matching item of `values`, even if it is frozen. See `get`."""
        if name in self.slots:
            deque(map(self.slots[name].__set__, records, values), 0)
        elif dicts or name in self._descriptors or issubclass(self.kind, msgspec.Struct):
            deque(map(setitem, dicts or map(vars, records), repeat(name), values), 0)
        else:
            # `setattr` is faster, but would call a `__setattr__` that the class defines.
            assign: Any = setattr if self.kind.__setattr__ is object.__setattr__ else object.__setattr__
            # Not touching `__dict__` saves memory, because Python only creates it on demand.
            deque(map(assign, records, repeat(name), values), 0)

    def set_one(self, record: object, name: str, value: object) -> None:
        """Set an attribute of one object. Like a constructor, and unlike `set`, this calls a property's setter."""
        if name in self.slots:
            self.slots[name].__set__(record, value)
        else:
            object.__setattr__(record, name, value)

    def has_default(self, name: str) -> bool:
        """Return whether a field has a default."""
        return name in self._defaults

    def default(self, name: str, record: object = None) -> object:
        """Return the default of the field `name`, which must have one. Pass `record` if it depends on other fields."""
        return self._defaults[name].default_for(record)

    def set_default(self, records: Sequence[object], name: str) -> None:
        """Set the field `name` of each object to its default. Do nothing if the field has no default."""
        if name in self._defaults:
            self.set(records, name, [*map(self._defaults[name].default_for, records)])
        if self.is_model:
            # `model_dump` follows the order of `__dict__`, so a new field must not come last.
            for model in records:
                vars(model).update({key: vars(model).pop(key) for key in self.fields if key in vars(model)})

    def set_model_data(
        self, models: Sequence[object], given: Iterable[object], extras: Iterable[object], private: Iterable[object]
    ) -> None:
        """Complete pydantic models with the results of `given_in`, `extras_of` and `private_in`."""
        for name, values in zip(MODEL_SLOTS, (given, extras, private), strict=True):
            if name in self.slots or (values is private and self.kind.__private_attributes__):
                self.set(models, name, values)

    def derive(self, records: Sequence[object], kept: Sequence[str], may_fail: bool = False) -> None:
        """
        Fill in the missing fields of restored objects whose defaults are computed from other fields.

        :param kept: the attributes that were restored, which stay unchanged.
        :raises ValueError: computing a default has failed, and `may_fail` is false.
        """
        for name in (each for each in self.derived if each not in kept):
            try:
                self.set_default(records, name)
            except Exception as error:
                if not may_fail:
                    raise ValueError(
                        f"the default of the new field {self.kind.__name__}.{name} raises {type(error).__name__} for "
                        "a stored record; let it accept each old record"
                    ) from error

    def pre_init(self, record: Any) -> None:
        """Call `__attrs_pre_init__`, unless it needs the constructor's arguments."""
        method = getattr(record, "__attrs_pre_init__", None)
        if method is not None and not inspect.signature(method).parameters:
            method()

    def post_init(self, record: object) -> None:
        """Call the object's `__post_init__` (for attrs, `__attrs_post_init__`), if its class has that method."""
        if self.has_post_init:
            getattr(record, self._post_init)()

    def complete(self, records: Sequence[Any], kept: Sequence[str]) -> None:
        """
        Run `__post_init__` on restored objects, to set the attributes that are missing from their snapshot.

        The attributes named in `kept` came from the snapshot, and are reset to the same objects afterwards.
        """
        for record in records:
            values = [self.get([record], name)[0] for name in kept]
            # `__post_init__` may reject values that commands have assigned later. The other servers have these values
            # too, so ignore the error and keep them.
            with contextlib.suppress(Exception):
                self.post_init(record)
            for name, value in zip(kept, values, strict=True):
                self.set([record], name, [value])


record_of = functools.cache(Record)

_given, _extras, _private = map(attrgetter, MODEL_SLOTS)


def given_in(models: Sequence[object]) -> list[set[str]]:
    """Return the names of the fields that have been set explicitly, for each of these pydantic models."""
    return [*map(_given, models)]


def extras_of(models: Sequence[object]) -> list[dict[str, Any] | None]:
    """Return the extras of each of these pydantic models. They are None unless the class allows extras."""
    return [*map(_extras, models)]


def private_in(models: Sequence[Any]) -> list[dict[str, Any]]:
    """Return the private attributes of each of these models of one class, or [] if the class declares none."""
    return [each or {} for each in map(_private, models)] if type(models[0]).__private_attributes__ else []


def private_factories(kind: Any) -> dict[str, Callable[[], object]]:
    """Return a function that creates the default, for each private attribute of a model that has one."""
    return {
        name: about.default_factory or functools.partial(copy.deepcopy, about.default)
        for name, about in kind.__private_attributes__.items()
        if about.default_factory or type(about.default).__name__ != "PydanticUndefinedType"
    }


_HASH = "_attrs_cached_hash"
"""The attribute in which attrs caches a hash with `cache_hash=True`. The hash differs between processes."""


def _names_used(function: Any) -> Sequence[str]:
    return written_code(function).co_names if inspect.isfunction(function) else ()


def _cache_slots(kind: type) -> set[str]:
    """Return the slots that hold caches rather than state: attrs' cached hash, and its slots for `cached_property`."""
    bases = [vars(base) for base in kind.__mro__ if vars(base).keys() >= {"__attrs_attrs__", "__getattr__"}]
    return {_HASH, *(name for base in bases for name in base.get("__slots__", ()))} - {*names_of(kind).values()}
