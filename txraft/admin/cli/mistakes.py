"""Error reporting for raftctl's subcommands: they raise an exception, and `raftctl.main` or argparse prints it."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator

from txraft.errors import ConfigError, TxraftError


class WrongUsage(TxraftError):
    """The command line or raft.conf is wrong. The exit status is 2; for any other `TxraftError`, it is 1."""


@contextlib.contextmanager
def checking_usage() -> Iterator[None]:
    """A context manager that converts errors from validating the options or reading raft.conf into `WrongUsage`."""
    try:
        yield
    except ExceptionGroup as problems:
        raise WrongUsage("\n".join(map(str, problems.exceptions))) from None
    except (ConfigError, ValueError) as error:
        raise WrongUsage(str(error)) from None


@contextlib.contextmanager
def checking_argument(prefix: str = "") -> Iterator[None]:
    """Convert a `ValueError` in an argparse type into `ArgumentTypeError`, since argparse would drop its message."""
    try:
        yield
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{prefix} {error}".lstrip()) from None


@contextlib.contextmanager
def writing_files() -> Iterator[None]:
    """Convert an `OSError` into a `TxraftError` that names the file that can't be written."""
    try:
        yield
    except OSError as error:
        raise TxraftError(f"can't write {error.filename2 or error.filename}: {error.strerror}") from None
