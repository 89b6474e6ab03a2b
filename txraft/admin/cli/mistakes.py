"""How commands report the user's mistakes. They raise an exception, and `raftctl.main` or argparse prints it."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator

from txraft.errors import ConfigError, TxraftError


class WrongUsage(TxraftError):
    """The command line or raft.conf is wrong. The exit status is 2; for any other `TxraftError`, it is 1."""


@contextlib.contextmanager
def checking_usage() -> Iterator[None]:
    """Turn the errors of checking the options, and of reading raft.conf, into `WrongUsage`."""
    try:
        yield
    except ExceptionGroup as problems:
        raise WrongUsage("\n".join(map(str, problems.exceptions))) from None
    except (ConfigError, ValueError) as error:
        raise WrongUsage(str(error)) from None


@contextlib.contextmanager
def checking_argument(prefix: str = "") -> Iterator[None]:
    """For the `type` of an argument. argparse would drop the message of a `ValueError`."""
    try:
        yield
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{prefix} {error}".lstrip()) from None


@contextlib.contextmanager
def writing_files() -> Iterator[None]:
    """Turn an `OSError` into a sentence with the file's name."""
    try:
        yield
    except OSError as error:
        raise TxraftError(f"can't write {error.filename2 or error.filename}: {error.strerror}") from None
