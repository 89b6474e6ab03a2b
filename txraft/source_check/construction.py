"""Builds the instances of the user's classes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from txraft.source_check import models
from txraft.source_check.lookups import as_passed
from txraft.source_check.names import bind, is_empty, method_of, parameters_of
from txraft.source_check.storing import converted
from txraft.source_check.values import Arguments, Cause, Value, labels_of, without
from txraft.util.fields import fields_of, is_record, is_validated, post_init_name

if TYPE_CHECKING:
    from txraft.source_check.frame import Frame


def construct(frame: Frame, kind: type, call: Arguments) -> Value:
    """Return a new instance of one of the user's classes, after running its constructor or filling its fields."""
    if any(base.__name__ == "BaseSettings" for base in kind.__mro__):
        # This class of pydantic reads each field from the environment.
        return Value(frame.origin(Cause.ENVIRONMENT, "the environment"), kind)
    instance = Value(frame.run.items, kind, fields={}, built=(kind,))
    assert instance.fields is not None
    if initializer := method_of(frame.run.project, kind, "__init__"):
        frame.call(bind(Value(callees=(initializer,)), instance), call, is_repeated=True)
        return instance
    if is_validated(kind):
        return models.fill(frame, instance, call)
    if not is_record(kind) and not hasattr(kind, "_fields"):
        instance.fields.update(call.keywords)
        return instance.plus(without(labels_of(call.arguments), Cause.ORDER))
    fields = fields_of(kind)
    given = dict(zip(parameters_of(kind), call.arguments, strict=False)) | call.keywords
    instance.fields.update(given | (dict(enumerate(given.values())) if issubclass(kind, tuple) else {}))
    for field in fields:
        value = given.get(field.of_attrs.alias if field.of_attrs else field.name)
        if value is None and call.is_partial and field.is_passed:
            value = Value(call.labels)
        if value is None:
            instance.fields[field.name] = frame.run.default_of(frame, kind, field, instance)
        else:
            # A converter such as `sorted` may remove the order.
            value = converted(value).mapped(lambda labels: without(labels, Cause.ORDER)) if field.converter else value
            instance.fields[field.name] = as_passed(value) if is_empty(field.default) else value
    if finisher := method_of(frame.run.project, kind, post_init_name(kind)):
        frame.call(bind(Value(callees=(finisher,)), instance), Arguments.of(is_partial=True), is_repeated=True)
    return instance
