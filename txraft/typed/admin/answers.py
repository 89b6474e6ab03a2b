"""The response types of the routes for a typed class's methods and state. See `txraft.admin.answers`."""

from typing import Annotated, Any, Literal, TypedDict

from txraft.admin.answers import Index, about


class Parameter(TypedDict):
    name: str
    type: Annotated[str, about("as in Python")]
    is_keyword: Annotated[bool, about("it can't be positional")]
    default_json: Annotated[str | None, about("the default as a JSON-encoded string; null if the argument is required")]
    schema: Annotated[dict[str, Any], about("JSON Schema; it may refer to the $defs of this answer")]


class Method(TypedDict):
    name: Annotated[str, about("the method's name, including its part's path, such as mails.put")]
    part: Annotated[str, about("the part's path; empty for the class's own methods")]
    kind: Literal["command", "query"]
    doc: str
    signature: str
    parameters: list[Parameter]
    result_type: Annotated[str, about("as in Python")]


Methods = TypedDict(
    "Methods",
    {
        "name": Annotated[str, about("the name of the class")],
        "doc": str,
        "version": Index,
        "parts": Annotated[dict[str, str], about("the class of each part, by path")],
        "feeds": Annotated[list[str], about("the paths of the parts that are feeds")],
        "methods": list[Method],
        "$defs": dict[str, Any],
    },
)


class Called(TypedDict):
    result_json: Annotated[str, about("the result as a JSON-encoded string, so that no parser rounds its numbers")]


class Watched(TypedDict):
    result_json: Annotated[str | None, about("the JSON-encoded result; null if it hasn't changed")]
    digest: Annotated[str, about("send this value in the `seen` field of the next request")]
    pause_ms: Annotated[int, about("wait this long before you ask again; 0 unless too many callers are waiting")]


class StateValue(TypedDict):
    type: Annotated[str, about("the name of its class")]
    size: Annotated[int | None, about("the number of its items; null for a scalar, such as a string")]
    preview: Annotated[str, about("its JSON; three dots at the end mean that it is cut off")]


class StateItem(StateValue):
    key: Annotated[str, about("add it to the path")]


class StatePage(StateValue):
    items: list[StateItem]
    offset: Index
    index: Annotated[Index, about("the index of the last entry applied to this state")]
