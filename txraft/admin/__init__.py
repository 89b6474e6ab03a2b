"""
What operators use: `raftctl` in `cli`, the admin port in `http`, the `manhole`, and `AdminClient` for programs.

Each operation is written once. `operations` has the server's side for the admin port and the manhole. `part_requests`
has the requests of `raftctl lock` and `jobs put`, which either a server runs behind its admin port, or raftctl runs as
a client. Those of `lock` are idempotent, so they need no session.

A follower passes requests to the leader with `operations.relay`. The manhole and `raftctl` both name them by their
routes, and `http.RELAYED` lists those that the leader runs.

Each answer of the admin API is one type in `answers`. The code builds the answer from that type, and the OpenAPI
document describes it from there, so the two can't differ.
"""

from typing import TYPE_CHECKING

from txraft.compat.moved import also_has_names_of

if TYPE_CHECKING:
    from txraft.admin.client.admin_client import AdminClient
    from txraft.admin.client.asking import Asker, Download, ErrorResponse

__all__ = ["AdminClient", "Asker", "Download", "ErrorResponse"]

# On demand, because a server doesn't need treq.
also_has_names_of(__name__, "txraft.admin.client.admin_client")
