"""Describes what pydantic does to abstract values: it runs validators and default factories. This never imports it."""

from __future__ import annotations

import ast
import re
import types
import typing
from collections import abc, deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from txraft.source_check.lookups import as_passed
from txraft.source_check.names import is_empty, value_of
from txraft.source_check.storing import converted
from txraft.source_check.values import ITEM, NOTHING, Arguments, Cause, Value, container, item_kind, without
from txraft.util.fields import Field, is_model, is_record, is_validated, post_init_name

if TYPE_CHECKING:
    from txraft.source_check.frame import Frame

_READS_CLOCK = re.compile(r"(Past|Future)Date(time)?").fullmatch
"""Matches the names of pydantic's types that compare a value with the current time."""
_VALIDATING = {"model_validate", "model_validate_json", "model_validate_strings", "parse_obj", "parse_raw"}


def fill(frame: Frame, instance: Value, call: Arguments, validates: bool = True) -> Value:
    """Do what the constructor of a model or of a pydantic dataclass does to a new instance, and return the instance."""
    kind, fields = instance.type, instance.fields
    assert fields is not None
    given = dict(zip(kind.__pydantic_fields__, call.arguments, strict=False)) | call.keywords
    data = Value(kind=dict, fields=given | ({ITEM: Value(call.labels)} if call.is_partial else {}))
    for function in _model_validators(kind, "before", "wrap") if validates else ():
        data = _run(frame, function, data)
    given = _entries_of(data)
    for name, info in kind.__pydantic_fields__.items():
        value = next((given[key] for key in (*_aliases_of(info), name, ITEM) if key in given), None)
        is_checked = value is not None or info.validate_default or _config_of(kind).get("validate_default")
        if value is None:
            value = _default(frame, instance, name, info)
        elif is_empty(info.default):
            value = as_passed(value)
        fields[name] = _field(frame, kind, name, value) if validates and is_checked else value
    finish(frame, instance)
    for function in _model_validators(kind, "after") if validates else ():
        _run(frame, function, instance)
    return instance


def finish(frame: Frame, instance: Value) -> None:
    """Give an instance that has its fields the defaults of its private attributes, and run its post-init method."""
    kind = instance.type
    assert instance.fields is not None
    for name, info in getattr(kind, "__private_attributes__", {}).items():
        instance.fields[name] = _default(frame, instance, name, info)
    if (method := frame.attribute(instance, "model_post_init" if is_model(kind) else post_init_name(kind))).callees:
        frame.call(method, Arguments.of(is_partial=True), is_repeated=True)


def received(frame: Frame, annotation: Any, outer: tuple[type, ...] = ()) -> Value:
    """
    Return the value of an argument that may contain models. `outer` has the classes of those that contain this one.

    The caller has run their validators and default factories. Only their private attributes are set by each server.
    """
    value = Value(kind=annotation)
    if is_model(kind := value.type) and kind not in outer:
        inner = {name: received(frame, it.annotation, (*outer, kind)) for name, it in kind.__pydantic_fields__.items()}
        finish(frame, twin := Value(kind=kind, fields=dict.fromkeys(inner, Value(truth=True))))
        inner |= {name: it for name, it in (twin.fields or {}).items() if name in kind.__private_attributes__}
    else:
        has_items = value.type in (list, dict, deque) and typing.get_args(annotation)
        inner = {ITEM: received(frame, item_kind(value), outer)} if has_items else {}
    return value._replace(fields={name: each for name, each in inner.items() if each.all_labels()} or None)


def assigned(frame: Frame, owner: Value, name: str, value: Value) -> Value:
    """Return the value that an assignment gives to a field, after the validators that `validate_assignment` runs."""
    return _field(frame, owner.type, name, value) if _validates_assignment(owner, name) else value


def check_assigned(frame: Frame, owner: Value, name: str) -> None:
    """Run the model validators that follow an assignment to a field, if its class has `validate_assignment`."""
    for function in _model_validators(owner.type, "after") if _validates_assignment(owner, name) else ():
        _run(frame, function, owner)


def _validates_assignment(owner: Value, name: str) -> bool:
    is_field = is_validated(owner.type) and name in owner.type.__pydantic_fields__
    return bool(is_field and _config_of(owner.type).get("validate_assignment"))


def call_method(frame: Frame, receiver: Value, name: str, call: Arguments) -> Value | None:
    """Return the result of one of pydantic's methods of a model or its class. None for any other method."""
    if is_model(receiver.live) and name in _VALIDATING:
        return call.first if call.first.is_a(receiver.live) else _from_data(frame, receiver.live, call.first)
    if is_model(receiver.live) and name in ("model_construct", "construct"):
        instance = Value(frame.run.items, receiver.live, fields={})
        return fill(frame, instance, call._replace(arguments=[]), validates=False)
    if not is_model(receiver.type):
        return None
    match name:
        case "__init__" if receiver.fields is not None:
            return fill(frame, receiver, call)
        case "model_copy" | "copy":
            update = _entries_of(call.keywords["update"]) if "update" in call.keywords else {}
            # An unknown key may replace any field.
            fields = {} if ITEM in update else _copies(frame, receiver)
            return Value(receiver.labels | update.pop(ITEM, NOTHING).labels, receiver.kind, fields=fields | update)
        case "model_dump" | "dict":
            return _dump(frame, receiver, call)
        case "model_dump_json" | "json":
            return Value(without(_dump(frame, receiver, call).all_labels(), Cause.ORDER), str)
    return None


def _copies(frame: Frame, model: Value) -> dict[Any, Value]:
    """Return copies of a model's fields, which aren't in the state even if the model is."""
    fields = {name: frame.attribute(model, name) for name in model.type.__pydantic_fields__}
    return {name: Value(each.all_labels(), each.kind) for name, each in fields.items()}


def _dump(frame: Frame, model: Value, call: Arguments) -> Value:
    """Return the dict of a model's fields. If an option may leave some out, it has no labels of single fields."""
    kind, options = model.type, {each.arg: each.value for each in call.node.keywords} if call.node else {}
    excluded = [getattr(each, "value", None) for each in getattr(options.get("exclude"), "elts", [None])]
    if "exclude" in options and all(type(each) is str for each in excluded):
        del options["exclude"]
    if {"by_alias", None} & options.keys() or kind.__pydantic_decorators__.model_serializers or _is_open(model):
        return container(dict, Value(model.labels))
    fields = dict.fromkeys(kind.__pydantic_fields__, Value(model.labels)) if options else _copies(frame, model)
    fields |= dict.fromkeys(kind.__pydantic_decorators__.computed_fields, Value(model.labels))
    excluded += (name for name, info in kind.__pydantic_fields__.items() if info.exclude)
    kept = {name: each for name, each in fields.items() if name not in excluded}
    # A nested model becomes a dict.
    return Value(kind=dict, fields={name: Value(it.labels) if is_record(it.type) else it for name, it in kept.items()})


def _is_open(model: Value) -> bool:
    """Return whether a model may have further fields, as extras or because it belongs to a subclass."""
    return _config_of(model.type).get("extra") == "allow" or bool(model.place and model.type.__subclasses__())


def _entries_of(data: Value) -> dict[Any, Value]:
    """Return the entries of what may be a dict, or a model's attributes. The key `ITEM` stands for unknown keys."""
    labels = without(data.all_labels(), Cause.ORDER)
    if is_model(data.type) and not _is_open(data):
        return dict.fromkeys([*data.type.__pydantic_fields__, *dir(data.type)], Value(labels))
    if data.kind is not dict or data.fields is None or data.place is not None:
        return {ITEM: Value(labels)}
    return data.entries


def _from_data(frame: Frame, kind: type, data: Value) -> Value:
    entries = _entries_of(data)
    other = entries.pop(ITEM, None)
    record = frame.call(Value(live=kind), Arguments(None, [], entries, is_partial=other is not None))
    return record.plus(other.all_labels() if other else ())


def _config_of(kind: Any) -> Any:
    return kind.model_config if is_model(kind) else kind.__pydantic_config__


def _aliases_of(info: Any) -> Iterator[Any]:
    alias = info.validation_alias or info.alias
    for each in getattr(alias, "choices", [alias]):
        yield getattr(each, "path", [each])[0]


def _default(frame: Frame, instance: Value, name: str, info: Any) -> Value:
    takes_data = bool(getattr(info, "default_factory_takes_validated_data", False))
    field = Field(name, name, info.default, info.default_factory, takes_self=takes_data)
    return frame.run.default_of(frame, instance.type, field, Value(kind=dict, fields=dict(instance.fields or {})))


# -- validators


def _run(frame: Frame, function: Any, value: Value) -> Value:
    """Return the result of a validator. Its further parameters, such as `info`, are unknown."""
    return frame.call(value_of(frame.run.project, function), Arguments.of(value, is_partial=True), is_repeated=True)


def _model_validators(kind: Any, *modes: str) -> list[Any]:
    found = kind.__pydantic_decorators__
    return [
        it.func for it in (*found.model_validators.values(), *found.root_validators.values()) if it.info.mode in modes
    ]


def _field(frame: Frame, kind: Any, name: str, value: Value) -> Value:
    """Return the value of a field after its validation."""
    found, info = kind.__pydantic_decorators__, kind.__pydantic_fields__[name]
    decorators = [*found.field_validators.values(), *found.validators.values()]
    validators = [(each.info.mode, each.func) for each in decorators if {name, "*"} & {*each.info.fields}]
    if value.is_a(set, frozenset) and typing.get_origin(info.annotation) in (list, deque):
        value = container(list, frame.element(value), value.own_labels | frame.order_of(value, ast.Name(name)))
    return _validated(frame, info.annotation, info.metadata, value, validators)


def _validated(frame: Frame, kind: Any, notes: Any, value: Value, decorators: Any = ()) -> Value:
    """
    Return a value after its validation as the type `kind`.

    :param notes: the metadata of `Annotated`.
    :param decorators: the mode and the function of each further validator.
    """
    validators = [*((_mode_of(each), each.func) for each in notes if _mode_of(each)), *decorators]
    for each in (kind, *map(type, notes)):
        if _is_pydantics(each) and _READS_CLOCK(getattr(each, "__name__", "")):
            frame.use(frame.origin(Cause.CLOCK, f"pydantic.{each.__name__}"))
    for function in (function for mode, function in reversed(validators) if mode != "after"):
        value = _run(frame, function, value)
    if all(mode != "plain" for mode, _ in validators):
        value = _as_type(frame, kind, value)
    for function in (function for mode, function in validators if mode == "after"):
        value = _run(frame, function, value)
    return value


def _is_pydantics(kind: Any) -> bool:
    return isinstance(kind, type) and kind.__module__.startswith("pydantic.")


def _mode_of(note: object) -> str:
    """Return the mode of a validator in `Annotated`, such as "after" for `AfterValidator`. Empty for other metadata."""
    mode, is_validator, _ = type(note).__name__.partition("Validator")
    return mode.lower() if is_validator and _is_pydantics(type(note)) and hasattr(note, "func") else ""


def _as_type(frame: Frame, kind: Any, value: Value) -> Value:
    """Return a value after pydantic has converted it, which builds the models that it describes as dicts."""
    origin, arguments = typing.get_origin(kind) or kind, typing.get_args(kind)
    if origin is typing.Annotated:
        return _validated(frame, arguments[0], arguments[1:], value)
    if origin in (typing.Union, types.UnionType):
        others = [each for each in arguments if each is not types.NoneType]
        is_certain = len(others) == 1 and value.kind is not types.NoneType
        return _validated(frame, others[0], (), value) if is_certain else converted(value)
    if is_record(origin):
        return _from_data(frame, origin, value) if value.is_a(abc.Mapping) else value
    if origin not in (list, set, frozenset, deque, dict):
        return value if value.callees else converted(value)
    is_dict, shape = origin is dict, value.own_labels
    is_empty_literal = value.is_a(origin) and value.place is None and value.is_empty
    item = None if is_empty_literal else frame.item(value) if is_dict else frame.element(value)
    if item is not None and arguments:
        item = _validated(frame, arguments[-1], (), item)
    if origin in (set, frozenset):
        shape, item = without(shape, Cause.ORDER), item and item.mapped(lambda labels: without(labels, Cause.ORDER))
    return container(kind, item, shape)
