"""Clients and operators of real servers that encrypt: who gets in, and how."""

from __future__ import annotations

import asyncio
import contextlib
import json
import pathlib
import re
import resource
import shutil
import socket
import ssl
import urllib.error
import urllib.request
from collections import deque
from collections.abc import Callable, Iterator

import attrs
import pytest
import redis

import txraft
from tests.support.certificates import redate
from tests.support.processes import ENCRYPTION, RAFTCTL, RECONFIGURE, ROOT, free_ports, run, wait_until
from tests.support.real_servers import Server, leader_of
from txraft.admin.cli.certs import write_certificates
from txraft.client import AsyncClient, connect
from txraft.errors import TxraftError, Unavailable
from txraft.net.client_tls import make_context
from txraft.sessions.passwords import PasswordHash

pytestmark = [pytest.mark.process, pytest.mark.full]

BANK = ROOT / "examples" / "bank"


@attrs.frozen
class Encrypted:
    """A running server, its admin port, and the directory with all certificates."""

    server: Server
    http_port: int
    certs: pathlib.Path

    @property
    def server_id(self) -> str:
        """The id of the server."""
        return f"127.0.0.1:{self.server.rpc_port}"

    @property
    def alice(self) -> str:
        """The directory with a client's certificate."""
        return str(self.certs / "alice")

    @property
    def olga(self) -> str:
        """The directory with an operator's certificate."""
        return str(self.certs / "olga")

    def add_user(self, **fields: str) -> None:
        """Add a user, as the operator."""
        url, body = f"https://127.0.0.1:{self.http_port}/v1/users/add", json.dumps(fields).encode()
        request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
        urllib.request.urlopen(request, timeout=30, context=make_context(self.olga)).close()


def start(directory: pathlib.Path, stack: contextlib.ExitStack, *settings: str, port_key: str = "kv_port") -> Encrypted:
    """Start a cluster of one server."""
    client_port, rpc_port, http_port = free_ports(3)
    server_id = f"127.0.0.1:{rpc_port}"
    write_certificates(str(directory / "certs"), [server_id], ["alice"], operators=["olga"])
    lines = [f"servers={server_id}", f"rpc_port={rpc_port}", f"{port_key}={client_port}"]
    lines += [f"http_server_port={http_port}", f"tls_dir=certs/{server_id}", *settings, ""]
    (directory / "raft.conf").write_text("\n".join(lines))
    server = Server(directory, client_port, rpc_port, paths=(BANK,))
    server.start(stack)
    return Encrypted(server, http_port, directory / "certs")


@contextlib.contextmanager
def open_files(count: int) -> Iterator[None]:
    """Allow this process and its children so many open files, if the system lets it."""
    before, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = count if most == resource.RLIM_INFINITY else min(count, most)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(before, wanted), most))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (before, most))


def is_silent(connection: socket.socket) -> bool:
    """Return whether the other side has neither sent anything nor closed the connection."""
    connection.setblocking(False)
    try:
        connection.recv(1)
    except BlockingIOError:
        return True
    except ConnectionResetError:
        # That is how a connection is closed that has unread data.
        pass
    return False


def refused_certificates(certs: pathlib.Path) -> list[str]:
    """Return the directories of an operator whose certificate is another authority's, and of one whose has expired."""
    [others] = write_certificates(str(certs.parent / "others"), [], operators=["olga"])
    pathlib.Path(others, "ca.pem").write_bytes((certs / "ca.pem").read_bytes())
    [expired] = write_certificates(str(certs), [], operators=["expired"])
    redate(pathlib.Path(expired, "client.pem"), -2, -1)
    return [others, expired]


def strangers(certs: pathlib.Path) -> list[ssl.SSLContext | None]:
    """Return how those connect that must not get in: without TLS, without a certificate, or with a refused one."""
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname = False
    anonymous.load_verify_locations(certs / "ca.pem")
    return [None, anonymous, *map(make_context, refused_certificates(certs))]


def answer(port: int, request: bytes, context: ssl.SSLContext | None) -> bytes:
    """Return the first bytes that a port answers; empty if it closes the connection."""
    try:
        plain = socket.create_connection(("127.0.0.1", port), timeout=30)
        with plain if context is None else context.wrap_socket(plain) as connection:
            connection.sendall(request)
            found = connection.recv(100)
            # An alert of TLS isn't an answer.
            return b"" if found.startswith(b"\x15") else found
    except OSError:
        return b""


def test_redis_clients_and_operators_need_a_certificate(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    made = start(tmp_path, stack)
    port, alice, olga = made.server.client_port, make_context(made.alice), make_context(made.olga)
    assert alice is not None and olga is not None
    ENCRYPTION[port] = alice
    leader_of([made.server])
    http = b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n"
    assert answer(port, b"get x\r\n", alice).startswith(b"OK")
    assert answer(made.http_port, http, olga).startswith(b"HTTP/1.1 200")
    assert answer(made.http_port, http, alice).startswith(b"HTTP/1.1 401")
    for context in strangers(made.certs):
        assert answer(port, b"get x\r\n", context) == b""
        assert answer(made.http_port, http, context) == b""
    output = (tmp_path / "output").read_text()
    for why in (
        "it doesn't encrypt",
        "it presented no certificate",
        "its certificate is not from",
        "its certificate has expired",
    ):
        assert f"link from client 127.0.0.1: refused, as {why}" in output

    files = {"ssl_certfile": f"{made.alice}/client.pem", "ssl_keyfile": f"{made.alice}/client.key"}
    with redis.Redis(port=port, ssl=True, ssl_ca_certs=f"{made.alice}/ca.pem", **files) as client:
        assert client.set("long", b"x" * 500_000)
        assert client.get("long") == b"x" * 500_000


def test_a_client_needs_no_certificate_only_while_it_needs_a_password(
    tmp_path: pathlib.Path, stack: contextlib.ExitStack
) -> None:
    made = start(tmp_path, stack, "accept_no_client_certificate=yes")
    port = made.server.client_port
    ENCRYPTION[port] = make_context(made.alice)
    leader_of([made.server])
    (tmp_path / "public").mkdir()
    authority = shutil.copy(made.certs / "ca.pem", tmp_path / "public")
    anonymous = make_context(str(tmp_path / "public"))

    assert answer(port, b"GET x\r\n", anonymous) == b""
    made.add_user(name="ann", password=str(PasswordHash.of(b"correct-horse")))
    assert answer(port, b"GET x\r\n", anonymous).startswith(b"-NOAUTH")
    with redis.from_url(f"rediss://ann:correct-horse@127.0.0.1:{port}", ssl_ca_certs=authority) as client:
        assert client.set("x", "1")
    assert answer(made.http_port, b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n", anonymous) == b""

    with anonymous.wrap_socket(socket.create_connection(("127.0.0.1", port), timeout=30)) as lurking:
        lurking.sendall(b"GET x\r\n")
        assert lurking.recv(100).startswith(b"-NOAUTH")
        made.add_user(name="default", password="")
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            lurking.sendall(b"GET x\r\n")
            assert lurking.recv(100) == b""
    assert answer(port, b"GET x\r\n", anonymous) == b""


def test_a_typed_client_with_a_password_needs_only_the_authority(
    tmp_path: pathlib.Path, stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(str(BANK))
    from bank import Bank

    made = start(tmp_path, stack, "state_machine=bank:Bank", "accept_no_client_certificate=yes", port_key="client_port")
    address, public = f"127.0.0.1:{made.server.client_port}", tmp_path / "public"
    public.mkdir()
    shutil.copy(made.certs / "ca.pem", public)
    with connect(Bank, address, timeout=60, tls_dir=made.alice) as bank:
        bank.deposit("ann", 20)
    with connect(Bank, address, timeout=0.5, tls_dir=str(public)) as bank, pytest.raises(Unavailable):
        bank.balance("ann")
    made.add_user(name="ann", password=str(PasswordHash.of(b"correct-horse")))
    with connect(Bank, address, timeout=60, tls_dir=str(public), user="ann", password="correct-horse") as bank:
        assert bank.deposit("ann", 1) == 21
    with connect(Bank, address, timeout=60, tls_dir=str(public)) as bank, pytest.raises(TxraftError, match="users"):
        bank.balance("ann")


def test_refused_txt_takes_effect_without_a_signal(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    made = start(tmp_path, stack)
    port, alice = made.server.client_port, make_context(made.alice)
    wait_until(lambda: answer(port, b"get x\r\n", alice).startswith(b"OK"), "a leader")
    (made.certs / made.server_id / "refused.txt").write_text('"Alice"  # reported by olga\r\n', "utf-8-sig")
    wait_until(lambda: answer(port, b"get x\r\n", alice) == b"", "alice is locked out")
    assert "refused.txt locks out alice\n" in (tmp_path / "output").read_text()
    assert re.search(r"(?m)^locked out +alice$", run([*RAFTCTL, "status"], tmp_path).stdout)


@pytest.mark.parametrize(("machine", "port_key"), [("kv", "kv_port"), ("bank:Bank", "client_port")])
def test_3000_slow_handshakes_on_each_port_delay_no_write(
    tmp_path: pathlib.Path, stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch, machine: str, port_key: str
) -> None:
    """The clients write after each batch. The newest handshakes are still pending then, so no write waits for them."""
    monkeypatch.syspath_prepend(str(BANK))
    from bank import Bank

    with open_files(10_000):
        # Handshakes don't count as clients.
        few = ["kv_max_connections=40"] if machine == "kv" else []
        made = start(tmp_path, stack, f"state_machine={machine}", *few, port_key=port_key)
        port, certificate = made.server.client_port, make_context(made.alice)
        assert certificate is not None
        if machine == "kv":
            ENCRYPTION[port] = certificate
            leader_of([made.server])

        def new_client() -> Callable[[], int]:
            if machine != "kv":
                bank = stack.enter_context(connect(Bank, f"127.0.0.1:{port}", timeout=60, tls_dir=made.alice))
                return lambda: bank.deposit("ann", 1)
            plain = socket.create_connection(("127.0.0.1", port), timeout=60)
            file = stack.enter_context(certificate.wrap_socket(plain)).makefile("rwb", buffering=0)
            return lambda: file.write(b"INCR ann\r\n") and int(file.readline()[1:])

        old_client = new_client()
        old_client()
        ports = (port, made.server.rpc_port, made.http_port)
        newest: dict[int, deque[socket.socket]] = {each: deque() for each in ports}
        were_pending = 0
        for _ in range(30):
            for number in range(100):
                for each, open_ones in newest.items():
                    open_ones.append(stack.enter_context(socket.create_connection(("127.0.0.1", each))))
                    # The others never say anything.
                    if number % 2:
                        with contextlib.suppress(ConnectionError):
                            open_ones[-1].sendall(b"\x16\x03\x01\x02\x00")
                    if len(open_ones) > 1100:
                        # The server has closed it already.
                        open_ones.popleft().close()
            written = [old_client(), new_client()()]
            assert written[1] == written[0] + 1
            were_pending += all(is_silent(open_ones[-1]) for open_ones in newest.values())
        assert written[1] == 61
        assert were_pending


def test_raftctl_finds_the_certificate(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    made = start(tmp_path, stack)
    context = make_context(made.alice)
    assert context is not None
    ENCRYPTION[made.server.client_port] = context
    leader_of([made.server])
    server = f"localhost:{made.http_port}"
    for options in (("--config", "raft.conf"), ("--server", server, "--tls-dir", made.olga)):
        done = run([*RAFTCTL, "snapshot", *options], tmp_path)
        assert (done.returncode, done.stderr) == (0, "")
    reconfigured = run([*RECONFIGURE, "-l", server, "-t", made.server_id, "--tls-dir", made.olga], tmp_path)
    assert reconfigured.returncode == 0, reconfigured.stderr
    output = (tmp_path / "output").read_text()
    for name, path in ((made.server_id, "snapshot"), ("olga", "snapshot"), ("olga", "transfer")):
        assert re.search(rf"{name} at 127.0.0.1:\d+ asked for /v1/{path}: 200", output)
    refused = run([*RAFTCTL, "members", "--server", server], tmp_path)
    assert refused.returncode == 1
    assert "--tls-dir" in refused.stderr
    missing = run([*RAFTCTL, "members", "--server", server, "--tls-dir", "nowhere"], tmp_path)
    assert missing.returncode == 2
    assert "nowhere/client.pem can't be read: No such file or directory" in missing.stderr


def test_a_removed_server_cannot_operate_the_cluster(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    made = start(tmp_path, stack)
    client_port, rpc_port, http_port = free_ports(3)
    server_id, new = f"127.0.0.1:{rpc_port}", tmp_path / "new"
    write_certificates(str(made.certs), [server_id])
    new.mkdir()
    lines = [f"rpc_port={rpc_port}", f"kv_port={client_port}", f"http_server_port={http_port}"]
    (new / "raft.conf").write_text("\n".join([*lines, f"tls_dir={made.certs / server_id}", ""]))
    Server(new, client_port, rpc_port).start(stack)

    def raftctl(*arguments: str, directory: pathlib.Path = new) -> tuple[int, str]:
        done = run([*RAFTCTL, *arguments], directory)
        return done.returncode, done.stderr

    here, there = ("--config", "raft.conf"), ("--server", f"127.0.0.1:{made.http_port}", "--config", "raft.conf")
    refusal = f"{server_id} isn't a member of this cluster; use an operator's certificate: `raftctl certs --operator"
    wait_until(lambda: raftctl("why", *here)[0] == 0, "the new server answers")
    assert refusal in raftctl("add", server_id, *there)[1]
    assert raftctl("add", server_id, *here, directory=tmp_path)[0] == 0
    assert raftctl("snapshot", *there) == (0, "")
    status, said = raftctl("remove", server_id, *here)
    assert (status, "isn't a member" in said) == (0, False)
    assert refusal in raftctl("snapshot", *there)[1]


def test_raftctl_reaches_servers_that_do_not_encrypt_yet(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    [http_port, client_port, rpc_port] = free_ports(3)
    write_certificates(str(tmp_path / "certs"), [f"127.0.0.1:{rpc_port}"])
    lines = [f"servers=127.0.0.1:{rpc_port}", f"rpc_port={rpc_port}", f"kv_port={client_port}"]
    path = tmp_path / "raft.conf"
    path.write_text("\n".join([*lines, f"http_server_port={http_port}", ""]))
    server = Server(tmp_path, client_port, rpc_port)
    server.start(stack)
    leader_of([server])
    path.write_text(path.read_text() + f"tls_dir=certs/127.0.0.1:{rpc_port}\n")
    strict = run([*RAFTCTL, "members", "--config", "raft.conf"], tmp_path)
    assert strict.returncode == 1
    # Sometimes the server answers before it closes the connection. Then the sentence has no "Perhaps".
    assert "he peer doesn't encrypt: set tls_dir in its raft.conf" in strict.stderr
    path.write_text(path.read_text() + "accept_no_tls=yes\n")
    done = run([*RAFTCTL, "members", "--config", "raft.conf"], tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_typed_client_learns_that_its_certificate_is_of_another_cluster(
    tmp_path: pathlib.Path, stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(str(BANK))
    from bank import Bank

    made = start(tmp_path, stack, "state_machine=bank:Bank", port_key="client_port")
    write_certificates(str(tmp_path / "foreign"), [], ["alice"])
    servers = f"127.0.0.1:{made.server.client_port}"
    with connect(Bank, servers, tls_dir=made.alice, timeout=60) as bank:
        assert bank.balance("ann") == 0
    others = connect(Bank, servers, tls_dir=str(tmp_path / "foreign" / "alice"), timeout=1)
    with others as bank, pytest.raises(Unavailable, match="belong to a different cluster"):
        bank.balance("ann")

    async def by_asyncio(tls_dir: str, advice: str) -> None:
        async with AsyncClient(Bank, servers, timeout=1, tls_dir=tls_dir) as client:
            with pytest.raises(Unavailable, match=advice):
                await client.call(Bank.balance, "ann")

    async def both() -> None:
        await asyncio.gather(
            by_asyncio(str(tmp_path / "foreign" / "alice"), "belong to a different cluster"),
            by_asyncio(refused_certificates(made.certs)[1], "The server refuses the certificate in tls_dir"),
        )

    asyncio.run(both())


def test_browsers_and_curl_can_check_the_name_of_the_server(
    tmp_path: pathlib.Path, stack: contextlib.ExitStack
) -> None:
    made = start(tmp_path, stack)
    context = ssl.create_default_context(cafile=f"{made.alice}/ca.pem")
    context.load_cert_chain(f"{made.olga}/client.pem", f"{made.olga}/client.key")
    # Unlike urllib, they say in the handshake which versions of HTTP they know.
    context.set_alpn_protocols(["h2", "http/1.1"])

    def status() -> int:
        with contextlib.suppress(urllib.error.URLError):
            url = f"https://localhost:{made.http_port}/v1/status"
            return int(urllib.request.urlopen(url, context=context, timeout=30).status)
        return 0

    wait_until(lambda: status() == 200, "the admin port answers")


def test_a_server_inside_of_a_program_encrypts(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(BANK))
    from bank import Bank

    client_port, rpc_port = free_ports(2)
    server_id = f"127.0.0.1:{rpc_port}"
    write_certificates(str(tmp_path / "certs"), [server_id], ["alice"])
    lines = [f"servers={server_id}", f"rpc_port={rpc_port}", f"client_port={client_port}", "http_server_port=off"]
    (tmp_path / "raft.conf").write_text("\n".join([*lines, f"tls_dir=certs/{server_id}", ""]))

    async def main() -> int:
        async with txraft.serve(tmp_path / "raft.conf", Bank) as server:
            await server.call(Bank.deposit, "ann", 20)
            address, alice = f"127.0.0.1:{client_port}", str(tmp_path / "certs" / "alice")
            async with AsyncClient(Bank, address, timeout=60, tls_dir=alice) as client:
                return await client.call(Bank.balance, "ann")

    assert asyncio.run(main()) == 20


def test_a_server_inside_of_a_program_and_its_own_client_take_renewed_files(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new files are of another authority, so nothing works while one side has the old ones."""
    monkeypatch.syspath_prepend(str(BANK))
    monkeypatch.setattr("txraft.server.renewal.POLL_S", 0.05)
    from bank import Bank

    client_port, rpc_port = free_ports(2)
    server_id, link = f"127.0.0.1:{rpc_port}", tmp_path / "tls"
    for authority in ("old", "new"):
        write_certificates(str(tmp_path / authority), [server_id])
    link.symlink_to(tmp_path / "old" / server_id)
    settings = {"rpc_port": rpc_port, "client_port": client_port, "http_server_port": None, "tls_dir": link}

    async def main() -> int:
        async with txraft.serve(Bank, data_dir=tmp_path / "data", **settings) as server:
            link.unlink()
            link.symlink_to(tmp_path / "new" / server_id)
            new = str(tmp_path / "new" / server_id)
            async with AsyncClient(Bank, f"127.0.0.1:{client_port}", timeout=60, tls_dir=new) as client:
                await client.call(Bank.deposit, "ann", 20)
            return await server.call(Bank.balance, "ann")

    assert asyncio.run(main()) == 20


def test_typed_clients_need_a_certificate(
    tmp_path: pathlib.Path, stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(str(BANK))
    from bank import Bank

    made = start(tmp_path, stack, "state_machine=bank:Bank", port_key="client_port")
    address = f"127.0.0.1:{made.server.client_port}"
    with connect(Bank, address, timeout=60, tls_dir=made.alice) as bank:
        bank.deposit("ann", 20)
        assert bank.balance("ann") == 20

    async def by_asyncio() -> int:
        async with AsyncClient(Bank, address, timeout=60, tls_dir=made.alice) as client:
            return await client.call(Bank.balance, "ann")

    assert asyncio.run(by_asyncio()) == 20
    for tls_dir in (None, *refused_certificates(made.certs)):
        with connect(Bank, address, timeout=1, tls_dir=tls_dir) as stranger, pytest.raises(Unavailable):
            stranger.balance("ann")
    with pytest.raises(ValueError, match=r"tls_dir: /.*/nowhere/ca"):
        connect(Bank, address, tls_dir="nowhere")
