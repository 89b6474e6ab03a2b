"""Asks Linux which account owns the other end of a local TCP connection. Clients use this too, so it avoids Twisted."""

from __future__ import annotations

import _socket
import socket
import struct
from contextlib import closing, suppress
from typing import Any

from txraft.net.addresses import is_loopback
from txraft.util.system import pwd

End = tuple[str, int]
"""The IP address and the port of one end of a connection."""

# See sock_diag(7). Python has no names for these numbers.
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _SO_ORIGINAL_DST = 4, 20, 80
_REQUEST = struct.Struct("=IHH8xBB2xi36sIq")
"""The length, type and flags of the message; the family, protocol and states; both ends, the interface and a cookie."""
_REPLY = struct.Struct("=4xH11xB62xII")
"""The type of the message, and the socket's state, uid and inode."""
_OPEN_STATES = 1, 4, 5
"""ESTABLISHED, and FIN_WAIT1 and FIN_WAIT2 for a peer that has half-closed."""
_ESTABLISHED, _SYN_RECV = 1, 3
_LOOPBACK = 1
"""The index of the loopback interface. Naming it in a request also finds a socket that is bound to it."""


def peer_uid(accepted: socket.socket, peer: End) -> int | None:
    """Return the uid of the TCP socket at the address `peer`, or None if that isn't an open socket of this host."""
    with suppress(OSError):
        family = accepted.family
        uid = owner(peer, accepted.getsockname())
        if uid is None:
            # After a NAT rule, the peer's socket still has the address that it dialled.
            level, start, stop = (socket.IPPROTO_IP, 4, 8) if family == socket.AF_INET else (socket.IPPROTO_IPV6, 8, 24)
            dialled = accepted.getsockopt(level, _SO_ORIGINAL_DST, 28)
            uid = owner(peer, (socket.inet_ntop(family, dialled[start:stop]), int.from_bytes(dialled[2:4])))
        # This raises if the connection was reset. A different account may have reused its addresses since then.
        accepted.getpeername()
        return uid
    return None


def dialled_uid(connection: Any) -> int | None:
    """
    Return the uid of the socket that `connection` has dialled, or of its listener until it has been accepted.

    Return None if the address isn't a loopback address, or if a NAT rule has sent the connection elsewhere.

    :raises OSError: the other end has closed the connection, or this system can't be asked.
    """
    there, here = connection.getpeername(), connection.getsockname()
    if not is_loopback(there[0].removeprefix("::ffff:")):
        return None
    uid = _acceptor_uid(there, here, _LOOPBACK)
    if uid is None:
        # A socket that is bound to an interface is found only under that interface.
        uids = (_acceptor_uid(there, here, interface) for interface, _ in socket.if_nameindex())
        uid = next((each for each in uids if each is not None), None)
    connection.getpeername()  # This raises if the socket is missing because the connection was reset.
    return uid


def _acceptor_uid(there: End, here: End, interface: int) -> int | None:
    # The listener comes first: if the connection is still queued afterwards, that listener hasn't been replaced.
    listener, found = _find(there, (here[0], 0), interface), _find(there, here, interface)
    if found is None:
        return None
    state, uid, inode = found
    if inode:  # The accepted socket, or the listener if it has only sent a SYN cookie.
        return uid
    if listener is None or state not in (_ESTABLISHED, _SYN_RECV):
        raise ConnectionError("the server has closed the connection")
    return listener[1]


def owner(local: End, remote: End) -> int | None:
    """Return the uid of the socket with these two addresses, or None unless a process has it open."""
    state, uid, inode = _find(local, remote, _LOOPBACK) or (0, 0, 0)
    # A socket that is closed, or not accepted yet, has no inode. Some kernels report root as its owner.
    return uid if state in _OPEN_STATES and inode else None


def _find(local: End, remote: End, interface: int) -> tuple[int, int, int] | None:
    """Return the state, uid and inode of the socket with these addresses, or else of the listener at `local`."""
    family = socket.AF_INET6 if ":" in local[0] else socket.AF_INET
    ends = struct.pack("!HH16s16s", local[1], remote[1], *(socket.inet_pton(family, end[0]) for end in (local, remote)))
    request = _REQUEST.pack(_REQUEST.size, _SOCK_DIAG_BY_FAMILY, 1, family, socket.IPPROTO_TCP, -1, ends, interface, -1)
    # gevent doesn't patch `_socket`, so this also works in a client's background thread.
    with closing(_socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)) as kernel:
        kernel.send(request)
        kind, state, uid, inode = _REPLY.unpack_from(kernel.recv(4096).ljust(_REPLY.size))
    return (state, uid, inode) if kind == _SOCK_DIAG_BY_FAMILY else None


def describe_account(uid: int | None) -> str:
    """Return a phrase such as "the account alice"."""
    return "an unknown account" if uid is None else f"the account {account_name(uid)}"


def account_name(uid: int) -> str:
    """Return an account's name, or its number if it has no name."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"
