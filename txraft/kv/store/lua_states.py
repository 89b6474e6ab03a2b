"""Helpers shared by `interpreter` and `sandbox`: creating Lua states, loading `lua/` files, and setting the locale."""

from __future__ import annotations

import locale
from collections.abc import Callable
from functools import cache
from hashlib import sha1
from importlib.resources import files
from typing import Any

NO_MEMORY = "not enough memory"
"""The text of Lua's out-of-memory error."""


def sha1_hex(text: bytes) -> bytes:
    """Return the SHA-1 of `text` in hexadecimal digits. For a script, this is its name."""
    return sha1(text, usedforsecurity=False).hexdigest().encode()


def lupa() -> Any:
    """Import and return lupa's Lua 5.1 module. The import is lazy, to save memory on servers that run no scripts."""
    from lupa import lua51

    return lua51


def new_state(max_bytes: int, unpacks_tuples: bool = False) -> Any:
    """Return a `LuaRuntime` that has no access to Python's objects, and never allocates more than `max_bytes`."""
    return lupa().LuaRuntime(
        encoding=None,
        register_eval=False,
        register_builtins=False,
        attribute_filter=_no_attributes,
        unpack_returned_tuples=unpacks_tuples,
        max_memory=max_bytes,
    )


def _no_attributes(target: object, name: object, is_setting: bool) -> object:
    raise AttributeError("Lua has no access to Python")


def load(state: Any, name: str, shown_name: bytes) -> Any:
    """Load `lua/NAME.lua` into the Lua `state`, and return it as a function. Its errors start with `shown_name`."""
    return state.execute(_source("load"), compiled(name, shown_name))


@cache
def compiled(name: str, shown_name: bytes) -> bytes:
    """Return the bytecode of `lua/NAME.lua`, cached because compiling is slow. Its errors start with `shown_name`."""
    lua = new_state(0).globals()
    code: bytes = lua[b"string"][b"dump"](lua[b"loadstring"](_source(name), b"=" + shown_name))
    return code


@cache
def _source(name: str) -> bytes:
    return files("txraft.kv.store").joinpath("lua", f"{name}.lua").read_bytes()


def check_machine_memory(state: Any, max_bytes: int) -> None:
    """
    Check that a Lua allocation failed because of the `max_bytes` limit, and has therefore failed on all servers.

    :raises MemoryError: this host is out of memory. Other servers may have executed the script.
    """
    bytearray(max(max_bytes - state.get_memory_used(total=True), 0))


class CLocale:
    """
    A context manager that selects the "C" locale in this thread.

    Otherwise Lua would use the process's locale, for example to parse and format numbers.
    """

    def __enter__(self) -> None:
        self._use, plain = _locales()
        self._before = self._use(plain)

    def __exit__(self, *exception: object) -> None:
        self._use(self._before)


@cache
def _locales() -> tuple[Callable[[Any], Any], Any]:
    """
    Return the C function `uselocale`, and a handle for the "C" locale to pass to it.

    `locale.setlocale` would also change the locale of the program's other threads, which keep running during a script.
    """
    import ctypes

    libc = ctypes.CDLL(None)
    libc.newlocale.argtypes = [ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p]
    libc.uselocale.argtypes = [ctypes.c_void_p]
    libc.newlocale.restype = libc.uselocale.restype = ctypes.c_void_p
    mask = 1 << locale.LC_CTYPE | 1 << locale.LC_COLLATE | 1 << locale.LC_NUMERIC
    # On BSD and macOS, LC_ALL is 0, and the mask's lowest bit stands for category 1.
    plain = libc.newlocale(mask if locale.LC_ALL else mask >> 1, b"C", None)
    assert plain, "every system has the locale C"
    return libc.uselocale, plain
