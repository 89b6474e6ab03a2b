"""The ports of the manhole, as Twisted services."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.interfaces import IReactorTime, IStreamServerEndpoint
from twisted.internet.protocol import Factory

from txraft.admin.connections import Connections, PortService
from txraft.admin.manhole.commands import Commands, User
from txraft.admin.manhole.passwords import Gatekeeper, RunInThread, read_passwords
from txraft.admin.manhole.python_mode import PythonTerminal
from txraft.admin.manhole.telnet import TelnetFactory
from txraft.admin.manhole.terminal import AdminTerminal
from txraft.admin.operations.operations import Operations
from txraft.errors import ConfigError

_TERMINALS = {"admin": AdminTerminal, "python": PythonTerminal}


@attrs.frozen
class Manhole:
    """Creates the manhole's telnet and ssh services. `mode` is the value of `manhole_mode`."""

    operations: Operations
    clock: IReactorTime
    mode: str
    max_connections: int

    def by_telnet(self, port: IStreamServerEndpoint, password_file: str, run_in_thread: RunInThread) -> PortService:
        """
        Return the service for telnet.

        :param run_in_thread: runs a function outside the reactor thread.
        :raises ConfigError: the password file can't be used.
        """
        read_passwords(password_file)
        gatekeeper = Gatekeeper(password_file, self.clock, run_in_thread)
        return self._service(port, lambda: TelnetFactory(gatekeeper, self._make_terminal, self.clock))

    def by_ssh(self, port: IStreamServerEndpoint, host_key: str, authorized_keys: str) -> PortService:
        """
        Return the service for ssh. If there is no host key, the service makes one when it starts, or raises `OSError`.

        :raises ConfigError: a file can't be used, or the extra `ssh` isn't installed.
        """
        try:
            from txraft.admin.manhole import ssh
        except ModuleNotFoundError as error:
            package = str(error.name).partition(".")[0]
            problem = f"manhole_ssh_port: {package} is not installed: pip install 'txraft[ssh]'"
            raise ConfigError(problem) from error
        ssh.read_authorized_keys(authorized_keys)
        ssh.read_host_key(host_key)

        def make_factory() -> Factory:
            context = ssh.Context(Commands(self.operations), self._make_terminal, self.clock)
            key = ssh.read_host_key(host_key) or ssh.make_host_key(host_key)
            return ssh.SSHFactory(key, authorized_keys, context)

        return self._service(port, make_factory)

    def _service(self, port: IStreamServerEndpoint, make_factory: Callable[[], Factory]) -> PortService:
        def make_connections() -> Connections:
            return Connections(make_factory(), self.max_connections, lambda each: each.wrappedProtocol.is_logged_in)

        return PortService(port, self.clock, make_connections)

    def _make_terminal(self, user: User) -> Any:
        return _TERMINALS[self.mode](user, Commands(self.operations), self.clock)
