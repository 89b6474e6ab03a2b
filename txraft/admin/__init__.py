"""What operators use: `raftctl` in `cli`, the admin port in `http`, the `manhole`, and `AdminClient` for programs."""

from typing import TYPE_CHECKING

from txraft.compat.moved import also_has_names_of

if TYPE_CHECKING:
    from txraft.admin.client.admin_client import AdminClient
    from txraft.admin.client.asking import Asker, Download, ErrorResponse

__all__ = ["AdminClient", "Asker", "Download", "ErrorResponse"]

# On demand, because a server doesn't need treq.
also_has_names_of(__name__, "txraft.admin.client.admin_client")
