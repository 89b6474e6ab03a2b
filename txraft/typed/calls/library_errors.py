"""
Removes the attributes of a library's exception before a port sends it to the caller.

The user hasn't chosen these attributes, and they may hold stored data, such as the whole text in `JSONDecodeError.doc`.
Outcomes are filtered only on their way out, because sessions store them, and old entries must replay to the same state.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Collection

from txraft.typed.calls.methods import IS_BARE, error_name, error_outcome, error_parts, is_pydantics, new_error
from txraft.typed.calls.packs import encode_outcomes, outcomes_in
from txraft.user_code.ownership import PYTHON_DIRECTORY, is_users_path
from txraft.util.signals import result_or


def for_caller(outcome: bytes, modules: Collection[str]) -> bytes:
    """
    Return an outcome as a caller may see it. A library's exception keeps only its class, its text and its notes.

    :param modules: the names of the user's modules, which may be installed among the libraries.
    """
    if outcome[:1] != b"!" or "." not in (name := error_name(outcome)):
        return outcome
    path = name.split(".")
    prefixes = [".".join(path[:count]) for count in range(len(path) - 1, 0, -1)]
    module = next((sys.modules[each] for each in prefixes if each in sys.modules), None)
    is_users = is_users_path(getattr(module, "__file__", None) or PYTHON_DIRECTORY)
    if is_users or path[0] == "txraft" or any(each in modules for each in prefixes) or is_pydantics(name):
        return outcome
    _, arguments, attributes = error_parts(outcome)

    def text() -> str:
        kind = functools.reduce(getattr, path[module.__name__.count(".") + 1 :], module)  # type: ignore[union-attr]
        return str(new_error(kind, arguments, attributes))  # type: ignore[arg-type]

    joined = ", ".join(map(str, arguments))
    shown = result_or(joined, text)
    if attributes.keys() <= {"__notes__"} and all(str(it) in shown or repr(it) in shown for it in arguments):
        return outcome
    return error_outcome(name, (shown,), {"__notes__": attributes.get("__notes__", []), IS_BARE: True})


def pack_for_caller(answer: bytes, modules: Collection[str]) -> bytes:
    """Like `for_caller`, for the answer to a pack."""
    if b"__notes__" not in answer:
        return answer
    return encode_outcomes([for_caller(each, modules) for each in outcomes_in(answer)])
