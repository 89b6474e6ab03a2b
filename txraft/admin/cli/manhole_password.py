"""`raftctl manhole-password`: set a user's password for the telnet manhole."""

from __future__ import annotations

import argparse
import getpass
import sys

from txraft.admin.cli.mistakes import checking_usage
from txraft.admin.cli.owners import creating
from txraft.admin.manhole.passwords import write_password
from txraft.sessions.passwords import check_password, check_user
from txraft.util.text import decode


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Set a user's password for the telnet manhole. The command asks for the password twice. If standard input is "
        "not a terminal, the first line is the password."
    )
    parser.add_argument("file", help="the file that manhole_password_file names; created if it doesn't exist")
    parser.add_argument("user", help="the user's name: 1 to 64 characters from A-Z a-z 0-9 _ . -")


def run(options: argparse.Namespace) -> int:
    """
    Set the password. Return the exit status: 0 for success, 1 for a write error, 2 for an invalid user or password.
    """
    with checking_usage():
        check_user(options.user)
        password = ask_password(options.user)
    with creating(options.file):
        write_password(options.file, options.user, password)
    print(f"{options.user} can now log in with this password. It is stored as a hash in {options.file}.")
    return 0


def ask_password(user: str) -> bytes:
    """
    Ask for a new password twice, or return the first line of standard input if that isn't a terminal.

    :raises ValueError: the password is missing, too short, too long or not UTF-8, or the two differ.
    """
    if sys.stdin.isatty():
        try:
            password = getpass.getpass(f"Password of {user}: ").encode()
            again = getpass.getpass("Again: ").encode()
        except EOFError:
            raise ValueError("no password was typed") from None
        if again != password:
            raise ValueError("the two passwords differ; try again")
    else:
        try:
            password = decode(sys.stdin.buffer.readline()).rstrip("\r\n").encode()
        except ValueError as error:
            raise ValueError(f"standard input: {error}") from None
    check_password(password)
    return password
