"""Translates the request of `raftctl jobs put` into a call to a `Jobs` part, in a server or in raftctl."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec import inspect as kinds

from txraft.admin.problems import BadRequest
from txraft.parts.admin.requests import PartRequests
from txraft.typed.json.description import MethodInfo
from txraft.typed.json.json_calls import WrongArguments, arguments_from_texts
from txraft.typed.model.parts import full_name

if TYPE_CHECKING:
    # That module imports the node, which raftctl doesn't need.
    from txraft.parts.jobs.admin.answers import Queued


class JobRequests(PartRequests):
    """Executes requests for a `Jobs` part."""

    kind, marks = "Jobs", ("put", "claim", "finish_and_claim")

    async def put(self, payload: str, part: str | None = None, **options: Any) -> Queued:
        """
        Queue a job.

        :param payload: the payload as the user typed it: JSON, or plain text.
        :param options: the options of `Jobs.put`, but with `delay_ms` and `backoff_ms` in milliseconds.
        """
        path = self.path_of(part)
        method = self._method(path, "put")
        arguments = {
            name.removesuffix("_ms"): value / 1000 if name.endswith("_ms") else value for name, value in options.items()
        }
        return {"part": path, "id": await self.call(path, "put", **_payload(method, payload), **arguments)}

    def _is_internal(self, path: str) -> bool:
        """Return whether this is the `Jobs` part of a `Schedule`."""
        owner, _, name = path.rpartition(".")
        adding = self._transport.methods.get(full_name(owner, "add"))
        return name == "jobs" and adding is not None and {"every", "cron"} <= {each.name for each in adding.parameters}


def _payload(method: MethodInfo, text: str) -> dict[str, Any]:
    parameter = method.parameters[0]
    # Malformed JSON must not silently become a plain string.
    is_json = text.lstrip()[:1] in ("{", "[", '"')
    try:
        return arguments_from_texts(
            method, [(parameter.name, text)], by_hand=not (is_json or isinstance(parameter.kind, kinds.AnyType))
        )
    except WrongArguments as error:
        if isinstance(parameter.kind, kinds.AnyType) and not is_json:
            return {parameter.name: text}
        raise BadRequest(str(error)) from None
