"""Translates the requests of `raftctl lock` into calls to a `Locks` part, in a server or in raftctl."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from txraft.parts.admin.requests import PartRequests, decode_result, encode_call
from txraft.typed.model.parts import full_name

if TYPE_CHECKING:
    # That module imports the node, which raftctl doesn't need.
    from txraft.parts.locks.admin.answers import Grant, Period, Renewal


class LockRequests(PartRequests):
    """Executes requests for a `Locks` part. All of them are idempotent."""

    kind, marks = "Locks", ("acquire", "renew", "release", "once", "token")

    async def lock(self, action: str, part: str | None = None, **fields: Any) -> dict[str, Any]:
        """Execute a lock request. `action` is "acquire", "renew", "release", "once" or "finish"."""
        answer: dict[str, Any] = await getattr(self, f"_{action}")(self.path_of(part), **fields)
        return answer

    async def _acquire(self, path: str, name: str, claim: str, lease_ms: int, owner: str, wait_ms: int) -> Grant:
        """
        Try to acquire a lock. If it is taken, wait up to `wait_ms` for the caller's turn, but return no token.

        The caller must then ask again, so that a caller that has died while waiting doesn't get a full lease.
        """
        token = await self.call(path, "acquire", name, claim, lease_ms / 1000, owner, 1, wait_ms > 0)
        if token is not None:
            return {"token": token, "owner": owner, "pause_ms": 0}
        holder, method = await self.call(path, "owner", name), self._method(path, "token")

        def is_turn(outcome: bytes) -> bool:
            return decode_result(method, outcome) is not None

        if wait_ms and await self._transport.wait(encode_call(method, (name, claim), {}), is_turn, wait_ms / 1000):
            wait_ms = 0
        return {"token": None, "owner": holder, "pause_ms": min(wait_ms, 1000)}

    async def _renew(self, path: str, name: str, token: int, lease_ms: int) -> Renewal:
        return {"is_held": await self.call(path, "renew", name, token, lease_ms / 1000)}

    async def _release(self, path: str, name: str, claim: str) -> dict[str, Any]:
        await self.call(path, "release", name, claim)
        return {}

    async def _once(
        self, path: str, name: str, claim: str, period_ms: int, owner: str = "", after_failure: bool = False
    ) -> Period:
        """
        Try to claim the current period's run of the task `name`, for `--once-per`.

        :param after_failure: claim the period only if the last run has failed, and report whether that run may still
            fail.
        """
        # A subclass may override `once` without `owner`, or have its own `finish_once`. Its runs aren't recorded.
        if not (self._has(path, "once", 3, "owner") and self._has(path, "finish_once", 3, "give_back")):
            return {"is_turn": await self.call(path, "once", name, period_ms / 1000, claim), "is_recorded": False}
        before = await self.call(path, "last_run", name) if after_failure else None
        # If the last run is the caller's own, this request is a retry.
        may_ask = before is None or before["status"] or before["owner"] == owner
        is_turn = bool(may_ask and await self.call(path, "once", name, period_ms / 1000, claim, owner))
        answer: Period = {"is_turn": is_turn, "is_recorded": True}
        if after_failure and not is_turn:
            run = await self.call(path, "last_run", name)
            answer["is_pending"] = run is not None and (run["status"] is None or run != before)
            answer["is_held"] = await self.call(path, "owner", name) is not None
        return answer

    async def _finish(self, path: str, name: str, claim: str, status: int, give_back: bool = False) -> dict[str, Any]:
        await self.call(path, "finish_once", name, claim, status, give_back)
        return {}

    def _has(self, path: str, name: str, place: int, parameter: str) -> bool:
        method = self._transport.methods.get(full_name(path, name))
        return method is not None and [each.name for each in method.parameters[place : place + 1]] == [parameter]
