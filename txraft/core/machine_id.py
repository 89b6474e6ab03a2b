"""
State machine ids. They keep data from a state machine that didn't write it.

An id is the name of the machine's plugin, such as `counter`. If the plugin has a version, it follows: `counter/2`. The
data directory, each snapshot and the handshake have it. Data from before there were ids has an empty one, and so have
servers with an earlier version of txraft.
"""

from __future__ import annotations

import dataclasses

from txraft.core.membership import Membership

_LABEL = "state machine"


def machine_id(name: str, version: object = None) -> str:
    """Return the id of a state machine. `version` can be anything that prints well; None or empty means none."""
    return f"{name}/{version}" if version not in (None, "") else name


def machine_name(machine: str) -> str:
    """Return the name in the id of a state machine."""
    return machine.partition("/")[0]


def machine_version(machine: str) -> int:
    """Return the version in the id of a state machine. Without one, it is 1."""
    version = machine.partition("/")[2]
    return int(version) if version.isdecimal() else 1


def is_other_machine(machine: str, other: str) -> bool:
    """
    Return whether two ids name different state machines, so that neither may load the other's data.

    An empty id can mean any machine. Versions don't matter, as a cluster has two of them during an upgrade.
    """
    return bool(machine and other) and machine_name(machine) != machine_name(other)


def label(membership: bytes, machine: str) -> bytes:
    """
    Add the state machine's id to a snapshot's encoded membership, so that another machine can refuse the snapshot.

    The id is among the addresses, as that of a server called "state machine". Earlier versions of txraft ignore it
    there, so they can still receive the snapshot. They refuse any other addition.
    """
    if not machine:
        return membership
    decoded = Membership.decode(membership)
    addresses = tuple(sorted({**dict(decoded.addresses), _LABEL: machine}.items()))
    return dataclasses.replace(decoded, addresses=addresses).encode()


def split_label(labelled: bytes) -> tuple[bytes, str]:
    """Undo `label`: return the encoded membership and the state machine's id. Other bytes return unchanged, with ""."""
    if _LABEL.encode() not in labelled:
        return labelled, ""
    try:
        decoded = Membership.decode(labelled)
    except ValueError:
        return labelled, ""
    addresses = dict(decoded.addresses)
    machine = addresses.pop(_LABEL, "")
    return dataclasses.replace(decoded, addresses=tuple(sorted(addresses.items()))).encode(), machine
