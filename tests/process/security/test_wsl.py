"""
A real server in an imitation of WSL's mirrored mode.

Two network namespaces stand for Linux and Windows. Each has WSL's routing rules, which send all TCP traffic for
127.0.0.1 to `loopback0`. A thread connects these two interfaces, and returns Linux's own traffic to Linux, as Windows
does. The imitation runs in a child process, with this file as its program.
"""

import contextlib
import ctypes
import os
import pathlib
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading

import psutil
import pytest

from tests.support.accounts import NOBODY, PLUGIN, REFUSAL, Server, exchange, needs_second_account, socket_of
from tests.support.processes import ROOT, run, wait_until
from txraft.util.system import fcntl

pytestmark = [pytest.mark.process, pytest.mark.full, needs_second_account]

MIRRORED = """
ip link set lo up
ip link set loopback0 up
cd /proc/sys/net/ipv4
echo 1 | tee conf/loopback0/accept_local conf/loopback0/route_localnet
echo 0 | tee conf/loopback0/rp_filter conf/all/rp_filter
ip route add 127.0.0.1 dev loopback0 table 127 src 127.0.0.1
ip rule add priority 2 lookup local
ip rule del priority 0
ip rule add priority 0 iif loopback0 ipproto tcp lookup local
ip rule add priority 1 ipproto tcp lookup 127
"""
WINDOWS_PORTS, UNRECOGNIZED_PORTS = range(61000, 62002), (62000, 62001)
CLONE_NEWNET, TUNSETIFF, TUN_WITHOUT_HEADER = 0x40000000, 0x400454CA, 0x1001


def enter_new_network(script=""):
    """Move this thread to a new network namespace in mirrored mode. Return the far side of its `loopback0`."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
    tunnel = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tunnel, TUNSETIFF, struct.pack("16sH22x", b"loopback0", TUN_WITHOUT_HEADER))
    subprocess.run(["sh", "-ec", MIRRORED + script], check=True, stdout=subprocess.DEVNULL)
    return tunnel


def switch(linux, windows):
    while True:
        for source in select.select([linux, windows], [], [])[0]:
            packet = os.read(source, 65536)
            if packet[0] != 0x45:
                continue
            if source == windows and packet[33] == 2 and int.from_bytes(packet[20:22]) not in UNRECOGNIZED_PORTS:
                # Turn `mss,nop,nop,sackOK,nop,wscale` into Windows' `mss,nop,wscale,nop,nop,sackOK`.
                packet = packet[:44] + packet[48:52] + packet[44:48]
            os.write(windows if int.from_bytes(packet[22:24]) in WINDOWS_PORTS else linux, packet)


def imitate(directory, stack):
    windows = enter_new_network("echo 0 >tcp_timestamps; echo 61000 61999 >ip_local_port_range")
    browser, program, *unrecognized = (stack.enter_context(socket_of(NOBODY)) for _ in range(4))
    threading.Thread(target=switch, args=(enter_new_network(), windows), daemon=True).start()
    (directory / "own.py").write_text(PLUGIN)
    server = Server(directory, stack, "state_machine=own:plugin own_private={} own_public={} own_lines={}")
    private = server.ports[0]

    browser.connect(("127.0.0.1", server.admin_port))
    browser.sendall(b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert browser.recv(100).split()[1] == b"200"
    program.connect(("127.0.0.1", private))
    assert program.recv(100) == b"secret"
    assert [exchange(uid, private, b"") for uid in (0, NOBODY)] == ["secret", ""]
    assert REFUSAL.format(server.ports[2]) in exchange(NOBODY, server.ports[2], b"?\n")

    # If Windows changes its SYN, the advice must fit, even for a caller that hasn't sent anything yet.
    requests = (server.admin_port, b"GET / HTTP/1.0\r\n\r\n"), (server.ports[2], b"")
    for connection, own_port, (port, request) in zip(unrecognized, UNRECOGNIZED_PORTS, requests, strict=True):
        connection.bind(("127.0.0.1", own_port))
        connection.connect(("127.0.0.1", port))
        connection.sendall(request)
        assert b"(in WSL, from Linux), or " in connection.makefile("rb").read()

    # A Linux account gains nothing by having no socket that the server can find.
    server.process.send_signal(signal.SIGSTOP)
    wait_until(lambda: psutil.Process(server.process.pid).status() == psutil.STATUS_STOPPED, "the server is stopped")
    closed, reset, bound = (stack.enter_context(socket_of(NOBODY)) for _ in range(3))
    reset.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"loopback0")
    for connection in closed, reset, bound:
        connection.connect(("127.0.0.1", private))
        connection.sendall(b"from Linux")
    closed.close()
    reset.close()
    server.process.send_signal(signal.SIGCONT)
    with contextlib.suppress(ConnectionResetError):
        assert bound.recv(100) == b""
    assert exchange(0, private, b"last") == "secret"
    wait_until(lambda: "got b'last'" in server.log, "the server has read the last request")
    assert "from Linux" not in server.log


def test_windows_is_admitted_in_mirrored_mode_and_other_accounts_of_linux_are_not(tmp_path):
    if not (shutil.which("ip") and os.path.exists("/dev/net/tun")) or run(["unshare", "-n", "true"], ROOT).returncode:
        pytest.skip("needs ip, TUN devices and network namespaces")
    done = run([sys.executable, __file__, str(tmp_path)], ROOT)
    assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    with contextlib.ExitStack() as stack:
        imitate(pathlib.Path(sys.argv[1]), stack)
