"""
The JSON Schemas of pydantic's models, and the keywords for its constraints on other types.

pydantic reads and writes a model's JSON, so it also describes it. This module only fits the result into a document.
"""

from __future__ import annotations

import json
import re
import typing
from collections.abc import Callable
from decimal import Decimal
from typing import Any

from txraft.typed.values.generics import resolved
from txraft.util.fields import is_field_info

Schema = dict[str, Any]

_MARK = "txraft:model:"
_REFERENCE = re.compile(f'"{_MARK}([^"]+)"')

_KEYWORDS = {
    "gt": "exclusiveMinimum",
    "ge": "minimum",
    "lt": "exclusiveMaximum",
    "le": "maximum",
    "multiple_of": "multipleOf",
}
_SIZE_UNITS = {"string": "Length", "array": "Items", "object": "Properties"}


def keywords_for(annotation: Any, notes: list[Any], schema: Schema) -> Schema:
    """
    Return the keywords that pydantic's rules add to a schema outside a model.

    :param notes: the rules at the top of the annotation.
    :param schema: the annotation's schema without these rules, whose JSON type decides what a length means.
    """
    found: Schema = {"format": "email"} if getattr(resolved(annotation), "__name__", "") == "EmailStr" else {}
    for field in filter(is_field_info, getattr(annotation, "__metadata__", ())):
        found |= {"description": field.description} if field.description else {}
    for note in notes:
        for name, key in _KEYWORDS.items():
            # A limit may also be a date, for which JSON Schema has no keyword.
            if isinstance(limit := getattr(note, name, None), int | float | Decimal):
                found[key] = limit if isinstance(limit, int) else float(limit)
        for end in ("min", "max"):
            if (length := getattr(note, f"{end}_length", None)) is not None:
                found |= _length(end, length, schema)
        if pattern := getattr(note, "pattern", None):
            found["pattern"] = getattr(pattern, "pattern", pattern)
    return found


def _length(end: str, length: int, schema: Schema) -> Schema:
    found = {}
    for form in schema.get("anyOf", [schema]):
        if unit := _SIZE_UNITS.get(form.get("type")):
            found[end + unit] = -(-length // 3) * 4 if "contentEncoding" in form else length
    return found


class ModelSchemas:
    """
    Adds the definitions that pydantic generates for models to one document.

    :param components: the document's definitions by name, which this object adds to.
    :param prefix: the location of `components` in the document.
    :param reserve: returns an unused name in `components`, given a title and whether the schema is for input.
    """

    def __init__(self, components: dict[str, Schema], prefix: str, reserve: Callable[[str, bool], str]) -> None:
        self._components, self._prefix, self._reserve = components, prefix, reserve
        self._of_model: dict[tuple[Any, bool], str] = {}
        self._of_content: dict[tuple[str, bool], str] = {}

    def name_of(self, model: Any, is_input: bool) -> str:
        """Return the name of a model's definition. Add it, and those that it refers to, if they are new."""
        if (model, is_input) not in self._of_model:
            root, texts = _generated(model, is_input)
            self._of_model[model, is_input] = self._add(texts, is_input)[root]
        return self._of_model[model, is_input]

    def _add(self, texts: dict[str, str], is_input: bool) -> dict[str, str]:
        """Add definitions, given as JSON by pydantic's names. Return their names in the document."""
        names, new = {}, []
        for title in texts:
            # Two models may share a definition, and different classes may have the same name. So compare the content.
            key = _with_references(title, texts), is_input
            if key not in self._of_content:
                self._of_content[key] = self._reserve(title, is_input)
                new.append(title)
            names[title] = self._of_content[key]
        for title in new:
            text = _REFERENCE.sub(lambda found: json.dumps(self._prefix + names[found[1]]), texts[title])
            self._components[names[title]] = json.loads(text)
        return names


def _generated(model: Any, is_input: bool) -> tuple[str, dict[str, str]]:
    """Return pydantic's name for a model, and the JSON of its definition and of all that it refers to, by name."""
    from pydantic import PydanticUserError, TypeAdapter
    from pydantic.json_schema import GenerateJsonSchema, JsonSchemaWarningKind

    class Quiet(GenerateJsonSchema):
        # Such a warning only reports an omission, as of a default that isn't JSON.
        ignored_warning_kinds = {*typing.get_args(JsonSchemaWarningKind)}

    try:
        # As the item of a list, the model is always among the definitions.
        schema = TypeAdapter(list[model]).json_schema(
            mode="validation" if is_input else "serialization", ref_template=_MARK + "{model}", schema_generator=Quiet
        )
    except PydanticUserError:
        # For example, a computed field returns a class that has no schema. That must not break the whole document.
        schema = {"items": {"type": "object"}}
    definitions, item = schema.get("$defs", {}), schema["items"]
    if item.keys() == {"$ref"}:
        root = item["$ref"].removeprefix(_MARK)
    else:
        root = f"{model.__name__}_"
        definitions[root] = item
    return root, {name: json.dumps(each) for name, each in definitions.items()}


def _with_references(title: str, texts: dict[str, str]) -> str:
    """Return the JSON of a definition, followed by that of each definition that it refers to at any depth."""
    titles = [title]
    for each in titles:
        titles += [other for other in dict.fromkeys(_REFERENCE.findall(texts[each])) if other not in titles]
    return "".join(each + texts[each] for each in titles)
