"""Real servers that encrypt their links: nobody gets in without a certificate of the cluster, and in its own name."""

from __future__ import annotations

import contextlib
import pathlib
import shutil
import signal
import socket
import ssl
from collections.abc import Callable

import pytest

from tests.support.certificates import needs_openssl, redate
from tests.support.forger import Forger, hello
from tests.support.processes import DEADLINE_S, ENCRYPTION, ask, connected, run, wait_until
from tests.support.readme import command, make_shell
from tests.support.real_servers import Server, Writer, assert_all_is_there, leader_of, three_servers
from txraft.admin.cli.certs import write_certificates
from txraft.config.reading import parse_config
from txraft.core.cluster_id import has_epoch
from txraft.core.messages import RequestVote
from txraft.formats.codec import decode_hello, encode_hello
from txraft.formats.framing import Splitter, frame
from txraft.server.assembly import read_tls_dir
from txraft.storage.files import FileSystem, Syncs
from txraft.storage.state_file import StateFile

pytestmark = [pytest.mark.process, pytest.mark.gate]

STRANGER = "10.9.9.9:1"


def cluster_id_of(server: Server) -> str:
    """Return what only members know."""
    files = FileSystem()
    path = str(server.directory / "raft-data" / "raft.state")
    found = StateFile(files, Syncs(files, enabled=False), path).look()
    return found[0].cluster_id if found else ""


def running(directory: pathlib.Path, stack: contextlib.ExitStack, *settings: str, with_tls: bool) -> list[Server]:
    """Return three servers that know their cluster's id."""
    servers = three_servers(directory, *settings)
    certs = directory / "certs"
    write_certificates(str(certs), [f"127.0.0.1:{server.rpc_port}" for server in servers])
    for server in servers:
        if with_tls:
            set_keys(server, f"tls_dir={certs / f'127.0.0.1:{server.rpc_port}'}")
            ENCRYPTION[server.client_port] = encryption(certs / f"127.0.0.1:{server.rpc_port}")
        server.start(stack)
    leader_of(servers)
    wait_until(lambda: all(has_epoch(cluster_id_of(server)) for server in servers), "all know the cluster")
    return servers


def set_keys(server: Server, *settings: str) -> None:
    """Replace the lines about encryption in a server's raft.conf."""
    path = server.directory / "raft.conf"
    kept = [line for line in path.read_text().splitlines() if "tls" not in line]
    path.write_text("\n".join([*kept, *settings, ""]))


def encryption(directory: pathlib.Path | None) -> ssl.SSLContext:
    """Return what a forger with the certificate in this directory uses. It accepts any server."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if directory is not None:
        context.load_cert_chain(directory / "server.pem", directory / "server.key")
    return context


def expired(directory: pathlib.Path, server_id: str) -> pathlib.Path:
    """Write a copy of a server's certificate that is no longer valid."""
    own = shutil.copytree(directory / server_id, directory / "expired")
    redate(own / "server.pem", -2, -1)
    return own


def gets_in(server: Server, sender: str, context: ssl.SSLContext | None) -> bool:
    """Return whether a server takes messages of a forger that knows the cluster's id and poses as `sender`."""
    first = hello(sender, f"127.0.0.1:{server.rpc_port}", cluster_id_of(server))
    wrap = context.wrap_socket if context is not None else (lambda connection: connection)
    try:
        with Forger(server.rpc_port, first, wrap=wrap) as forger:
            if forger.answer is None:
                return False
            forger.say(RequestVote(1, 0, 0))
            return not forger.answer.refusal
    except ssl.SSLError:
        return False


@pytest.mark.full
def test_the_command_in_the_documentation_writes_what_each_server_needs(tmp_path: pathlib.Path) -> None:
    shell = make_shell(tmp_path)
    for line in (command("raftctl certs 10.0.0.1:29922 10.0.0.2"), command("raftctl certs --client")):
        done = run(shell(line), tmp_path)
        assert done.returncode == 0, done.stderr
    assert {path.name for path in (tmp_path / "certs" / "alice").iterdir()} == {"ca.pem", "client.pem", "client.key"}
    for number in (1, 2, 3):
        own = tmp_path / "certs" / f"10.0.0.{number}:29922"
        assert {path.name for path in own.iterdir()} == {"ca.pem", "server.pem", "server.key"}


@pytest.mark.full
@needs_openssl
def test_the_request_in_the_documentation_gives_a_certificate_that_works(tmp_path: pathlib.Path) -> None:
    """An intermediate authority signs it."""
    shell, new = make_shell(tmp_path), "openssl req -x509 -newkey ed25519 -noenc"
    for line in (
        command("openssl req"),
        f"{new} -subj /CN=root -keyout ca.key -out ca.pem",
        f"{new} -subj /CN=middle -keyout middle.key -out middle.pem -CA ca.pem -CAkey ca.key",
        "openssl x509 -req -in server.csr -copy_extensions copy -CA middle.pem -CAkey middle.key -out leaf.pem",
        "cat leaf.pem middle.pem > server.pem",
    ):
        done = run(shell(line), tmp_path)
        assert done.returncode == 0, done.stderr
    credentials = read_tls_dir(parse_config("interface=10.0.0.1\ntls_dir=.", str(tmp_path / "raft.conf")))
    assert [each.subject.rfc4514_string() for each in credentials.chain] == ["CN=middle"]


@pytest.mark.full
def test_a_forger_gets_in_without_tls(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    server = running(tmp_path, stack, with_tls=False)[0]
    assert gets_in(server, STRANGER, None)


def test_only_the_owner_of_a_certificate_gets_in(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    server, other, _ = running(tmp_path, stack, with_tls=True)
    certs, other_id = tmp_path / "certs", f"127.0.0.1:{other.rpc_port}"
    write_certificates(str(certs), [STRANGER])
    write_certificates(str(tmp_path / "other-authority"), [STRANGER])
    assert gets_in(server, STRANGER, encryption(certs / STRANGER))

    assert not gets_in(server, STRANGER, None)
    assert not gets_in(server, STRANGER, encryption(None))
    assert not gets_in(server, STRANGER, encryption(tmp_path / "other-authority" / STRANGER))
    assert not gets_in(server, STRANGER, encryption(expired(certs, STRANGER)))
    assert not gets_in(server, STRANGER, encryption(certs / other_id))
    for reason in (
        "its certificate has expired",
        "its certificate is not from an authority in our ca.pem",
        f"says that it is '{STRANGER}', but its certificate is for '{other_id}'",
    ):
        wait_until(lambda: reason in (server.directory / "output").read_text(), reason)  # noqa: B023


@pytest.mark.full
def test_a_server_that_poses_as_another_gets_no_message(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    servers = running(tmp_path, stack, with_tls=True)
    victim, thief = servers[:2]
    victim_id, thief_id = (f"127.0.0.1:{server.rpc_port}" for server in (victim, thief))
    victim.kill()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own = tmp_path / "certs" / thief_id
    context.load_cert_chain(own / "server.pem", own / "server.key")
    listener = stack.enter_context(socket.create_server(("127.0.0.1", victim.rpc_port)))
    listener.settimeout(DEADLINE_S)
    connection = stack.enter_context(context.wrap_socket(listener.accept()[0], server_side=True))
    connection.settimeout(DEADLINE_S)
    first = decode_hello(Splitter(1 << 20).feed(connection.recv(1 << 16))[0])
    assert first.receiver_id == victim_id
    connection.sendall(frame(encode_hello(hello(victim_id, first.server_id, first.cluster_id))))
    assert connection.recv(1 << 16) == b""
    dialler = next(server for server in servers if first.server_id.endswith(f":{server.rpc_port}"))
    refusal = f"says that it is '{victim_id}', but its certificate is for '{thief_id}'"
    wait_until(lambda: refusal in (dialler.directory / "output").read_text(), "a line in the log")


@pytest.mark.full
@pytest.mark.parametrize("setting", ["", "accept_no_tls=yes"])
def test_half_open_handshakes_are_bounded(tmp_path: pathlib.Path, stack: contextlib.ExitStack, setting: str) -> None:
    [server] = three_servers(tmp_path)[:1]
    server_id = f"127.0.0.1:{server.rpc_port}"
    write_certificates(str(tmp_path / "certs"), [server_id])
    path = server.directory / "raft.conf"
    lines = [line for line in path.read_text().splitlines() if not line.startswith("servers=")]
    path.write_text(
        "\n".join([*lines, f"servers={server_id}", f"tls_dir={tmp_path / 'certs' / server_id}", setting, ""])
    )
    if not setting:
        ENCRYPTION[server.client_port] = encryption(tmp_path / "certs" / server_id)
    server.start(stack)
    leader_of([server])
    silent = [stack.enter_context(socket.create_connection(("127.0.0.1", server.rpc_port))) for _ in range(200)]
    # The server keeps the newest 64, whichever way it waits.
    for connection in silent[:-64]:
        connection.settimeout(DEADLINE_S)
        with contextlib.suppress(ConnectionResetError):
            assert connection.recv(1) == b""
    # Clients may connect before they have something to say.
    clients = [stack.enter_context(connected(server.client_port)) for _ in range(100)]
    assert ask(server.client_port, "set a 1").startswith("OK")
    clients[0].sendall(b"get a\r\n")
    assert clients[0].recv(100).startswith(b"OK")


def reload(server: Server) -> None:
    """Send SIGHUP, and wait until the server has read its files."""
    assert server.process is not None
    log = server.directory / "output"
    before = log.read_text().count("reloaded")
    server.process.send_signal(signal.SIGHUP)
    wait_until(lambda: log.read_text().count("reloaded") > before, "the server has read its files")


def connections_to(port: int) -> set[int]:
    """Return the local ports of all open connections to a port of this machine."""
    open_ones = [line.split()[1:4] for line in pathlib.Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return {int(here[-4:], 16) for here, there, state in open_ones if state == "01" and int(there[-4:], 16) == port}


def reconnect(follower: Server, leader: Server, mark: str) -> None:
    """Let the leader's link to a follower break, and wait until the follower gets new entries over a new one."""
    assert follower.process is not None
    before = connections_to(follower.rpc_port)
    follower.process.send_signal(signal.SIGSTOP)
    try:
        wait_until(lambda: before - connections_to(follower.rpc_port), "the leader has closed its link")
    finally:
        follower.process.send_signal(signal.SIGCONT)
    assert ask(leader.client_port, f"set mark {mark}").startswith("OK")
    wait_until(lambda: follower.has_on_disk(mark.encode()), "the follower gets entries again")


@pytest.mark.full
def test_a_new_authority_needs_no_restart(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    """After each step, the servers can make new links, and no write has failed."""
    # An election fails a write, too. With the default timeouts, a busy host has some.
    servers = running(tmp_path, stack, "min_election_timeout=2000", "max_election_timeout=3000", with_tls=True)
    ids = {f"127.0.0.1:{server.rpc_port}": server for server in servers}
    old, new = tmp_path / "certs", tmp_path / "new"
    write_certificates(str(old), [STRANGER])
    write_certificates(str(new), [*ids, STRANGER])
    leader = leader_of(servers)
    follower = next(server for server in servers if server is not leader)
    others = [leader, *(server for server in servers if server not in (leader, follower))]
    writer = Writer(others)
    writer.has_gone_on()

    def replace(texts: Callable[[str], dict[str, str]]) -> None:
        for server_id, server in ids.items():
            for name, text in texts(server_id).items():
                (old / server_id / name).write_text(text)
            reload(server)
            writer.has_gone_on()

    both = (old / "ca.pem").read_text() + (new / "ca.pem").read_text()
    replace(lambda server_id: {"ca.pem": both})
    reconnect(follower, leader, "both-are-accepted")
    for certs in (old, new):
        assert gets_in(leader, STRANGER, encryption(certs / STRANGER))
    replace(lambda server_id: {name: (new / server_id / name).read_text() for name in ("server.pem", "server.key")})
    reconnect(follower, leader, "all-have-new-ones")
    for server in servers:
        ENCRYPTION[server.client_port] = encryption(new / f"127.0.0.1:{server.rpc_port}")
    replace(lambda server_id: {"ca.pem": (new / "ca.pem").read_text()})
    reconnect(follower, leader, "the-old-one-is-taken-out")
    for server in servers:
        assert gets_in(server, STRANGER, encryption(new / STRANGER))
        assert not gets_in(server, STRANGER, encryption(old / STRANGER))

    (old / next(iter(ids)) / "server.key").write_text("something else")
    reload(servers[0])
    assert "not reloaded: " in (servers[0].directory / "output").read_text()
    assert gets_in(servers[0], STRANGER, encryption(new / STRANGER)), "the old files stay active"
    (old / f"127.0.0.1:{servers[1].rpc_port}" / "refused.txt").write_text(STRANGER)
    reload(servers[1])
    assert not gets_in(servers[1], STRANGER, encryption(new / STRANGER))
    writer.stop()
    assert writer.acknowledged == [*range(1, len(writer.acknowledged) + 1)], "a write has failed"


def test_a_running_cluster_changes_to_tls(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    servers = running(tmp_path, stack, with_tls=False)
    writer = Writer(servers)
    writer.has_gone_on()
    for more in (("accept_no_tls=yes",), ()):
        for server in servers:
            server.kill()
            set_keys(server, f"tls_dir={tmp_path / 'certs' / f'127.0.0.1:{server.rpc_port}'}", *more)
            server.start(stack)
            writer.has_gone_on()
        for server in servers:
            ENCRYPTION[server.client_port] = encryption(tmp_path / "certs" / f"127.0.0.1:{server.rpc_port}")
    assert not gets_in(servers[0], STRANGER, None)
    assert_all_is_there(servers, writer.stop())
