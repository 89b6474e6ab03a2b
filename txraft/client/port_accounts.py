"""
Withholds a password from a loopback port whose account has changed, since any account can take a stopped server's port.

The accounts are remembered for the whole process, because a program may create a new client for each request.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any

from txraft.net.addresses import parse_address
from txraft.net.socket_owners import End, describe_account, dialled_uid, owner
from txraft.util.signals import raise_if_from_handler, result_or

if TYPE_CHECKING:
    from txraft.client.protocol import ClientSettings

_accounts: dict[End, int | None] = {}
"""The uid that first answered at each port, by `_key`. None if there was no local socket, as behind a NAT rule."""
_unanswered: dict[End, tuple[End, End, int | None]] = {}
"""For each dialled host and port that isn't in `_accounts` yet: both ends of the latest connection, and its uid."""


def check_port(settings: ClientSettings, server: End, connection: Any) -> None:
    """
    Check a new connection to `server`, before anything is sent on it.

    :raises OSError: the client's password must not be sent there.
    """
    if sys.platform != "linux" or settings.tls_dir is not None or not settings.login[1]:
        return
    there = connection.getpeername()
    is_known = _key(there) in _accounts
    try:
        uid = dialled_uid(connection)
    except OSError as error:
        raise_if_from_handler(error, connection)
        if is_known:
            raise
        return  # A sandbox may forbid the question.
    if not is_known:
        _unanswered[server] = there, connection.getsockname(), uid
    elif uid != (first := _accounts[_key(there)]) and uid not in (0, os.geteuid()):
        raise PermissionError(
            f"the password wasn't sent, because this port now belongs to {describe_account(uid)}, and not to "
            f"{describe_account(first)}, which first answered there. If that change is deliberate, restart this program"
        )


def note_answer(address: str) -> None:
    """Remember the account of the port at `address`, where a server has answered."""
    if not (_unanswered and (latest := _unanswered.pop(parse_address(address, None), None))):
        return
    there, here, uid = latest
    # With `twistd --uid`, the listener belongs to root, and only an accepted socket shows the server's account.
    if uid != 0 or (uid := result_or(None, lambda: owner(there, here))) is not None:
        _accounts.setdefault(_key(there), uid)


def _key(end: End) -> End:
    # `localhost` has two addresses, and a different account can listen on the one that the server doesn't use.
    return "127.0.0.1" if end[0] == "::1" else end[0].removeprefix("::ffff:"), end[1]
