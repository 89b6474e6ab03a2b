"""Reads the annotations of pydantic's models, and builds their objects without validation or an import of pydantic."""

from __future__ import annotations

import contextlib
import enum
import ipaddress
from collections import deque
from collections.abc import Collection
from typing import Annotated, Any, Optional

import msgspec

from txraft.util.fields import fields_of, names_of
from txraft.util.real_time import dt

UNSET_FIELDS = "txraft_unset"
"""The key in an encoded model for the fields that its sender didn't set, as `exclude_unset` needs them."""

EXTRA_FIELDS = "txraft_extra"
"""The key in an encoded model for the further fields that `extra="allow"` has admitted."""

HIDDEN_FIELDS = {UNSET_FIELDS: list[str], EXTRA_FIELDS: dict[str, Any]}

_MARKERS: dict[str, Any] = {
    "EmailStr": str,
    "JsonValue": Any,
    **{f"{when}Date": dt.date for when in ("Past", "Future")},
    **{f"{when}Datetime": dt.datetime for when in ("Aware", "Naive", "Past", "Future")},
    **{
        f"IPvAny{what}": getattr(ipaddress, f"IPv4{what}") | getattr(ipaddress, f"IPv6{what}")
        for what in ("Address", "Network", "Interface")
    },
}


def type_behind(kind: Any) -> Any:
    """Return the type of the values of a *marker*: an annotation such as `EmailStr`, without objects. Else None."""
    is_pydantics = getattr(kind, "__module__", "") in ("pydantic.types", "pydantic.networks")
    return _MARKERS.get(getattr(kind, "__name__", "")) if is_pydantics else None


def field_types_of_model(kind: Any) -> dict[str, Any]:
    """
    Return the type of each field of a model. The constraints of pydantic at its top are left out.

    :raises NameError: an annotation refers to an undefined name.
    """
    types = {}
    for name in names_of(kind):
        field = kind.__pydantic_fields__[name]
        limits = [each for each in field.metadata if isinstance(each, msgspec.Meta)]
        types[name] = Annotated[field.annotation, *limits] if limits else field.annotation
        if field.default is None and field.annotation is not Any:
            # pydantic doesn't validate a default, and `name: str = None` is usual in a model for a PATCH.
            types[name] = Optional[types[name]]  # noqa: UP045
    return types


def allows_extra(kind: Any) -> bool:
    """Return whether a class is a model that keeps undeclared fields."""
    return bool(getattr(kind, "model_config", {}).get("extra") == "allow")


def unset_fields(model: Any) -> list[str]:
    """Return the declared fields of a model that `exclude_unset` omits."""
    return sorted(names_of(model.__class__).keys() - model.__pydantic_fields_set__)


class ModelMaker:
    """Builds the objects of one model. Unlike `model_construct`, it never takes a field's name for another's alias."""

    def __init__(self, kind: Any) -> None:
        self._kind, self._fields = kind, fields_of(kind)
        self._allows_extra = allows_extra(kind)
        self._has_enum_values = bool(kind.model_config.get("use_enum_values"))
        self._has_private = bool(kind.__private_attributes__)
        self._is_root = kind.__pydantic_root_model__

    def make(self, values: dict[str, Any], unset: Collection[str] = (), extra: dict[str, Any] | None = None) -> Any:
        """Return a model that owns the dict `values`. A field that is missing from it gets its default."""
        model, given = object.__new__(self._kind), {*values}
        if unset:
            given.difference_update(unset)
        if self._has_enum_values:
            values |= {name: _without_enums(values[name]) for name in given}
        _set(model, "__dict__", values)
        if len(values) < len(self._fields):
            self._add_defaults(model)
        _set(model, "__pydantic_fields_set__", given)
        if not self._is_root:
            extra = (extra or {}) if self._allows_extra else None
            given.update(extra or ())
            _set(model, "__pydantic_extra__", extra)
            _set(model, "__pydantic_private__", None)
        if self._has_private:
            self._add_private(model)
        return model

    def _add_defaults(self, model: Any) -> None:
        values = vars(model)
        given = values.copy()
        # `model_dump` follows the order of this dict.
        values.clear()
        for field in self._fields:
            values[field.name] = given[field.name] if field.name in given else field.default_for(model)

    def _add_private(self, model: Any) -> None:
        """Let `model_post_init` set the private attributes. It gets a copy, since it has already run once."""
        has_own = self._kind.model_post_init.__name__ != "init_private_attributes"
        twin = model.__deepcopy__() if has_own else model
        with contextlib.suppress(Exception):
            twin.model_post_init(None)
        _set(model, "__pydantic_private__", twin.__pydantic_private__)


_set = object.__setattr__


def _without_enums(value: Any) -> Any:
    """Replace enum members by their values, as `use_enum_values` does."""
    kind: Any = type(value)
    if kind is dict:
        return {_without_enums(key): _without_enums(item) for key, item in value.items()}
    if kind in (list, tuple, set, frozenset):
        return kind(map(_without_enums, value))
    if kind is deque:
        return deque(map(_without_enums, value), value.maxlen)
    return value.value if isinstance(value, enum.Enum) else value
