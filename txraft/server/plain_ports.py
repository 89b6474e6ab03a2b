"""Guards against unencrypted ports that other hosts can reach."""

from __future__ import annotations

import os

from txraft.config.keys import Config
from txraft.errors import ConfigError
from txraft.net.addresses import format_address, is_loopback

_ADVICE = (
    "without encryption. Make certificates with `raftctl certs`, and set tls_dir. If you trust the network, set "
    "accept_no_tls=yes instead"
)


class PlainPorts:
    """
    Refuses unencrypted ports that other hosts can reach, if the server is new and the operator hasn't accepted them.

    A server with data only warns, because release 0.1 had no encryption, and an upgrade must not stop a cluster.
    """

    def __init__(self, config: Config) -> None:
        self._is_decided = config.tls_dir is not None or config.accept_no_tls
        self._has_data = os.path.exists(config.core_map_file)
        self._open: dict[str, None] = {}

    def check(self, key: str, host: str, port: int) -> None:
        """
        Check one port. `key` is the raft.conf key that sets its address.

        :raises ConfigError: other hosts can connect to it without encryption, and this server is new.
        """
        if self._is_decided or is_loopback(host):
            return
        if not self._has_data:
            raise ConfigError(f"{key}: other hosts can connect to {format_address(host, port)} {_ADVICE}")
        self._open[format_address(host, port)] = None

    def warnings(self) -> list[str]:
        """Return a warning about the unencrypted ports that `check` has tolerated, if there are any."""
        return [f"Other hosts can connect to {', '.join(self._open)} {_ADVICE}."] if self._open else []
