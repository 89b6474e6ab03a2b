"""
Makes Linux deny a process's side effects, including those of C libraries and subprocesses, which no monkeypatch sees.

This prevents accidents, and isn't a sandbox for hostile code. Source: landlock(7) and seccomp(2).
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import struct
import sys

_DENIED_CALLS = {"x86_64": (41, 62), "aarch64": (198, 129)}
"""The numbers of the system calls `socket` and `kill`, by processor."""
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_WRITE_FILE, _CHANGE_DIRECTORY, _REFER, _TRUNCATE = 1 << 1, 0x1FF << 4, 1 << 13, 1 << 14
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS = 22, 38
_LOAD, _JUMP_IF_EQUAL, _RETURN, _ALLOW, _FAIL = 0x20, 0x15, 0x06, 0x7FFF0000, 0x50000


def confine(directory: str) -> None:
    """
    Let this thread, and the threads and processes that it starts, write only below `directory`, open no socket and send
    no signal. Such attempts then fail with EACCES. This can't be undone.

    :raises OSError: this system doesn't support that.
    """
    deny_writes_outside(directory)
    _deny_calls(_DENIED_CALLS[platform.machine()])


def deny_writes_outside(directory: str, devices: str = os.devnull) -> None:
    """Like `confine`, but restrict only writes. `devices` is a file or directory that stays writable, too."""
    if sys.platform != "linux" or sys.maxsize < 1 << 32 or platform.machine() not in _DENIED_CALLS:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    _call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    version = _call("syscall", _CREATE_RULESET, 0, 0, 1)
    rights = _WRITE_FILE | _CHANGE_DIRECTORY | _REFER * (version >= 2) | _TRUNCATE * (version >= 3)
    ruleset = _call("syscall", _CREATE_RULESET, struct.pack("=Q", rights), 8, 0)
    for path, allowed in (directory, rights), (devices, rights if os.path.isdir(devices) else _WRITE_FILE):
        _call("syscall", _ADD_RULE, ruleset, 1, struct.pack("=Qi", allowed, os.open(path, os.O_RDONLY)), 0)
    _call("syscall", _RESTRICT_SELF, ruleset, 0)


def _deny_calls(numbers: tuple[int, ...]) -> None:
    steps = [(_LOAD, 0, 0, 0)]
    for number in numbers:
        steps += [(_JUMP_IF_EQUAL, 0, 1, number), (_RETURN, 0, 0, _FAIL | errno.EACCES)]
    steps.append((_RETURN, 0, 0, _ALLOW))
    program = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *each) for each in steps))
    _call("prctl", _PR_SET_SECCOMP, 2, struct.pack("HP", len(steps), ctypes.addressof(program)))


def _call(name: str, *arguments: int | bytes) -> int:
    """Call a function of the C library, and return its result. :raises OSError: it has failed."""
    function = getattr(ctypes.CDLL(None, use_errno=True), name)
    result: int = function(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
