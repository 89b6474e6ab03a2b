"""Warns a plugin's author about results that can't be sent to a standby, before a rollout makes those calls fail."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from txraft.deploy.switch.result_codec import CannotTravel, decode_result, encode_result


class ResultCheck:
    """
    Encodes and decodes a plugin's results, and calls `warn` once for each reason why that fails.

    :ivar warnings: the warnings so far, by reason.
    """

    def __init__(self, warn: Callable[[str], None] = lambda warning: None) -> None:
        self.warnings: dict[str, str] = {}
        self._warn = warn

    def commands(self, results: Sequence[object]) -> None:
        for result in results:
            self._check("command", result)

    def query(self, answer: object) -> object:
        """Check a query's answer, and return it."""
        self._check("query", answer)
        return answer

    def _check(self, kind: str, result: object) -> None:
        try:
            decode_result(encode_result(result))
        except CannotTravel as error:
            if (reason := str(error)) not in self.warnings:
                self.warnings[reason] = (
                    f"the result of a {kind} can't be sent between servers: {reason}. During a rollout, such a call "
                    "fails on a standby. Return plain data; see docs/plugin-deployments.md#calls-on-a-standby"
                )
                self._warn(self.warnings[reason])
