"""
The client's side of the admin port, for `raftctl` and for programs.

Start at `admin_client`, which has a method for each route. `admin_ports` chooses the server by the rules in `failover`,
`roll_call` passes over those that are silent, `recipients` makes sure of the receiver, and `asking` sends a request.
"""

from typing import TYPE_CHECKING

from txraft.compat.moved import also_has_names_of

if TYPE_CHECKING:
    from txraft.admin.client.admin_client import AdminClient
    from txraft.admin.client.asking import Asker

__all__ = ["AdminClient", "Asker"]

also_has_names_of(__name__, "txraft.admin.client.admin_client", "txraft.admin.client.admin_ports")
