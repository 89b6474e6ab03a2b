"""
Raft consensus as a Twisted service, with state machines that you write.

The packages form five layers. Only the first is Raft, and it imports none of the others. To learn it, start at `core`.

1. Raft, as a library: `core`, `storage`, `net`, `node`, `sessions`, `formats`
2. The service, for any plugin: `server`, `config`, `frontend`, `monitoring`, `admin`
3. Changed code: `deploy`, `user_code`
4. Ready-made state machines: `typed`, `client`, `api`, `parts`, `kv`
5. Tools for development: `dev`, `testing`

`compat` and `util` serve all layers. ARCHITECTURE.md says what each package holds.
"""

import importlib
import sys
from typing import TYPE_CHECKING

from txraft.compat.moved import Finder
from txraft.user_code import loaded as _loaded  # noqa: F401 (it notes the time of this import)

if TYPE_CHECKING:
    from txraft.server.embedded.embedding import AsyncServer, RaftService, serve
    from txraft.typed.backups import load_backup
    from txraft.typed.model.machine import Machine, before_sending, command, helper, on_leader, query
    from txraft.typed.versions.migration import migration

__version__ = "0.8.0"
__all__ = [
    "AsyncServer",
    "Machine",
    "RaftService",
    "__version__",
    "before_sending",
    "command",
    "helper",
    "load_backup",
    "migration",
    "on_leader",
    "query",
    "serve",
]

_MODULES = {
    "AsyncServer": "txraft.server.embedded.embedding",
    "Machine": "txraft.typed.model.machine",
    "RaftService": "txraft.server.embedded.embedding",
    "before_sending": "txraft.typed.model.machine",
    "command": "txraft.typed.model.machine",
    "helper": "txraft.typed.model.machine",
    "load_backup": "txraft.typed.backups",
    "migration": "txraft.typed.versions.migration",
    "on_leader": "txraft.typed.model.machine",
    "query": "txraft.typed.model.machine",
    "serve": "txraft.server.embedded.embedding",
}
"""The modules of the public names. They are imported when they are needed, because every twistd command imports us."""

sys.meta_path.append(Finder())


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
