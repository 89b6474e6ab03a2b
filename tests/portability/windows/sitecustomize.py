"""
With this directory on `PYTHONPATH`, txraft and the program see what Python 3.11 has on Windows.

The standard library and other packages keep this system's functions, since they have their own code for Windows.
This imitates neither backslashes in paths, nor `sys.platform`, nor the delivery of Ctrl-C.
"""

import _socket
import asyncio
import builtins
import errno
import fcntl
import io
import mmap
import os
import pathlib
import re
import select
import signal
import socket
import stat
import sys
import time
import types

MISSING_MODULES = {"curses", "fcntl", "grp", "posix", "pty", "pwd", "readline", "resource", "syslog", "termios", "tty"}
SOCKET = "(?!AF_UNIX|MSG_(DONTWAIT|NOSIGNAL|MORE)|SO_REUSEPORT|SOCK_(CLOEXEC|NONBLOCK)|TCP_(USER|CORK|QUICK|INFO)).*"
PRESENT = {
    os: """
        DirEntry PathLike [FRWX]_OK O_(APPEND|CREAT|EXCL|RDONLY|RDWR|TRUNC|WRONLY) SEEK_(CUR|END|SET) abort access
        altsep chdir chmod close closerange cpu_count curdir devnull dup dup2 environ exec.* fdopen fsdecode fsencode
        fspath fstat fsync ftruncate [gs]et_inheritable get_terminal_size getcwd getenv getlogin getpid getppid isatty
        kill linesep link listdir lseek lstat makedirs mkdir name open pardir path pathsep pipe putenv read readlink
        remove rename replace rmdir scandir sep stat stat_result strerror symlink system times truncate umask unlink
        unsetenv urandom utime waitpid waitstatus_to_exitcode walk write
    """,
    signal: """
        NSIG SIG(ABRT|FPE|ILL|INT|SEGV|TERM|_DFL|_IGN) Handlers Signals default_int_handler getsignal raise_signal
        set_wakeup_fd signal strsignal valid_signals
    """,
    select: "error select",
    mmap: "ACCESS_.* ALLOCATIONGRANULARITY PAGESIZE error mmap",
    time: "(?!clock_|CLOCK_|pthread_|tzset).*",
    socket: SOCKET,
    _socket: f"(?!socketpair){SOCKET}",
}
"""Patterns for the public names that stay."""

TICK_S = 1 / 64
os.O_BINARY = 1 << 30


def is_caller_ours():
    """Return whether txraft or the program has called the function that asks."""
    frame = sys._getframe(1).f_back
    name = frame.f_globals.get("__name__", "") if frame else __name__
    package = "txraft" if name.startswith("twisted.plugins.txraft_") else name.partition(".")[0]
    if package == __name__ or package in sys.stdlib_module_names:
        return False
    return package == "txraft" or "-packages/" not in frame.f_code.co_filename


def hidden(name):
    def get(module):
        if is_caller_ours():
            raise AttributeError(name)
        return vars(module)[name]

    return property(get, lambda module, value: vars(module).update({name: value}))


for module, patterns in PRESENT.items():
    present = re.compile("|".join(["_.*", "O_BINARY", *patterns.split()]))
    properties = {name: hidden(name) for name in vars(module) if not present.fullmatch(name)}
    module.__class__ = type("module", (types.ModuleType,), properties)


def replaces(owner, *names):
    """Send our calls of these functions to the decorated one, with the real function as its first argument."""

    def either(real, imitation):
        return lambda *args, **kwargs: imitation(real, *args, **kwargs) if is_caller_ours() else real(*args, **kwargs)

    def install(imitation):
        for name in names:
            setattr(owner, name, either(getattr(owner, name), imitation))
        return imitation

    return install


def importing(name, globals=None, locals=None, fromlist=(), level=0, real=builtins.__import__):
    if name in MISSING_MODULES and not level and is_caller_ours():
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    return real(name, globals, locals, fromlist, level)


builtins.__import__ = importing


def is_socket(file):
    return stat.S_ISSOCK(os.fstat(file if isinstance(file, int) else file.fileno()).st_mode)


@replaces(select, "select")
def select_only_sockets(real, reading, writing, failing, timeout=None):
    files = [*reading, *writing, *failing]
    if not files or not all(map(is_socket, files)):
        raise OSError(errno.ENOTSOCK if files else errno.EINVAL, "select needs sockets")
    return real(reading, writing, failing, timeout)


@replaces(os, "read", "write", "close", "dup")
def refuse_sockets(real, descriptor, *rest):
    if is_socket(descriptor):
        raise OSError(errno.EBADF, "a socket is no file")
    return real(descriptor, *rest)


@replaces(socket, "socketpair")
def pair_with_tcp(real):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return socket.create_connection(listener.getsockname()), listener.accept()[0]


@replaces(os, "symlink")
@replaces(socket.socket, "sendmsg", "recvmsg")
def refuse(*_):
    raise NotImplementedError


# The proactor loop lacks these for any caller.
for name in ("add_reader", "add_writer", "add_signal_handler"):
    setattr(asyncio.SelectorEventLoop, name, refuse)


@replaces(mmap, "mmap")
def map_without_flags(real, file, length, *, access=mmap.ACCESS_DEFAULT):
    return real(file, length, access=access)


@replaces(time, "monotonic")
def coarse(real):
    return real() // TICK_S * TICK_S


@replaces(builtins, "open")
def open_with_code_page(real, file, mode="r", buffering=-1, encoding=None, *rest, **options):
    return real(file, mode, buffering, encoding or (None if "b" in mode else "cp1252"), *rest, **options)


@replaces(pathlib.Path, "read_text")
def read_with_code_page(real, path, encoding="cp1252", errors=None):
    return real(path, encoding, errors)


@replaces(os, "open")
def open_only_files(real, path, flags, *rest):
    if os.path.isdir(path) or ":" in os.path.basename(path):
        raise PermissionError(errno.EACCES, "Permission denied", path)
    assert flags & os.O_BINARY or path == os.devnull, f"Windows would change the line ends in {path}"
    return real(path, flags & ~os.O_BINARY, *rest)


@replaces(os, "fsync")
def sync_only_writable(real, descriptor):
    if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
        raise OSError(errno.EBADF, "Bad file descriptor")
    real(descriptor)


@replaces(os, "rename", "replace", "unlink", "remove")
def keep_open_files(real, *paths):
    import psutil

    if {each.path for each in psutil.Process().open_files()} & {*map(os.path.realpath, paths)}:
        raise PermissionError(errno.EACCES, "the file is being used", paths[0])
    if real.__name__ == "rename" and os.path.exists(paths[1]):
        raise FileExistsError(errno.EEXIST, "File exists", paths[1])
    real(*paths)


@replaces(os, "stat", "fstat")
def number_only_files(real, *args, **kwargs):
    found = real(*args, **kwargs)
    is_anonymous = stat.S_ISFIFO(found.st_mode) or stat.S_ISCHR(found.st_mode)
    return os.stat_result((stat.S_IFMT(found.st_mode), *[0] * 9)) if is_anonymous else found


@replaces(os, "write")
def write_without_epipe(real, *args):
    try:
        return real(*args)
    except BrokenPipeError:
        raise OSError(errno.EINVAL, "Invalid argument") from None


class Stdout(io.FileIO):
    def write(self, data):
        return write_without_epipe(super().write, data)


if not sys.stdout.isatty():
    sys.stdout = io.TextIOWrapper(io.BufferedWriter(Stdout(1, "w", closefd=False)), encoding="cp1252")
