"""Adds a health reason when the server is refusing new connections. `Host` does this for the client ports' limits."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from txraft import reason_codes
from txraft.admin.connections import PortService
from txraft.config.keys import Config
from txraft.net.open_files import MAX_SHARE, Peers, limit_advice, open_files_limit, would_accept
from txraft.node.reason import Reason
from txraft.util.refusals import Refusals


def open_files_warnings(config: Config) -> Iterator[str]:
    """Yield a warning if the configured `max_clients` needs more file descriptors than the process may open."""
    # The extra `MAX_SHARE` is for the server's own open files.
    needed = config.max_clients * (1 if config.api_port is None else 2) + (Peers.CLIENTS + 1) * MAX_SHARE
    if "max_clients" in config.places and 0 <= (limit := open_files_limit()) < needed:
        yield (
            f"max_clients={config.max_clients} needs about {needed} open files, but this process may have {limit}. "
            f"{limit_advice()}"
        )


class FullPorts:
    """
    A health check for the open files limit, and for the connection limits of the operators' ports.

    The server stays ready at these limits, since it still serves its existing clients. If it didn't count as ready, a
    load balancer would only fill up the next server.

    :param services: the server's services, each with its key in raft.conf.
    """

    def __init__(self, services: Iterable[tuple[object, str]]) -> None:
        self._ports = {key: each for each, key in services if isinstance(each, PortService)}
        self._no_descriptor = Refusals()

    def reasons(self) -> Iterator[Reason]:
        """Yield a health reason for each limit at which connections are being refused. See `RaftNode.checks`."""
        # Don't rely on the ports' counts. If a program that embeds the server has used all descriptors, the ports never
        # see a connection.
        if is_full := not would_accept(Peers.CLIENTS):
            self._no_descriptor.record()
        if self._no_descriptor.has_refused_recently(is_full):
            sentence = (
                f"New clients are refused, because the process has nearly reached its limit of {open_files_limit()} "
                f"open files. Each connection uses one. {limit_advice()}, and restart the server."
            )
            yield Reason(reason_codes.OPEN_FILES, sentence)
        for key, port in self._ports.items():
            if limit := port.refusing_at():
                more = ", or raise manhole_max_connections" if key.startswith("manhole") else ""
                sentence = (
                    f"New connections to {key} are refused, because it has reached its limit of {limit}. Close those "
                    f"that you don't need{more}."
                )
                yield Reason(reason_codes.CONNECTION_LIMIT, sentence)
