"""
Keeps OpenSSL out of a server that can't use it, which saves a fifth of its memory at the start.

Twisted's TCP modules import pyOpenSSL and cryptography if these are installed. Otherwise, they go without `startTLS`,
`connectSSL` and the TLS endpoints. Any code of a user may need those, so only a process without such code is changed.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence

from txraft.config.reading import load_config

_MODULES = ("twisted.internet.tcp", "twisted.internet.posixbase", "twisted.internet.endpoints")


def import_twisted_without_tls(path: str | None, overrides: Sequence[str]) -> None:
    """
    Import Twisted's TCP modules as if pyOpenSSL weren't installed, for a key-value store without TLS and manhole.

    Does nothing if it is too late for that. For `path` and `overrides`, see `load_config`.
    """
    if any(name in sys.modules for name in ("OpenSSL", *_MODULES)):
        return
    try:
        # Without the state machine, because its plugin imports those modules.
        config = load_config(path, overrides, lambda wanted: None)
    except ExceptionGroup:
        # The caller reads the configuration again, and reports its errors.
        return
    has_manhole = config.manhole_port is not None or config.manhole_ssh_port is not None
    if config.state_machine != "kv" or config.tls_dir is not None or has_manhole:
        return
    # None makes the import of a module fail.
    sys.modules["OpenSSL"] = None  # type: ignore[assignment]
    try:
        for name in _MODULES:
            importlib.import_module(name)
    finally:
        del sys.modules["OpenSSL"]
