"""The client's side of the admin port, for `raftctl` and for programs. Start at `admin_client`."""

from typing import TYPE_CHECKING

from txraft.compat.moved import also_has_names_of

if TYPE_CHECKING:
    from txraft.admin.client.admin_client import AdminClient
    from txraft.admin.client.asking import Asker

__all__ = ["AdminClient", "Asker"]

also_has_names_of(__name__, "txraft.admin.client.admin_client")
