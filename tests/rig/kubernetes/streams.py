"""The kubelet's port, for `kubectl exec` and `cp`: a WebSocket whose messages begin with the number of a stream."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import http.server
import itertools
import json
import socketserver
import ssl
import struct
import subprocess
import threading
import urllib.parse

from tests.rig.kubernetes.api import NODE_IP, spawn

PORT = 10250
CONTINUATION, BINARY, CLOSE, PING, PONG = 0, 2, 8, 9, 10
STDOUT, STDERR, STATUS, END_OF_STDIN = b"\1", b"\2", b"\3", b"\xff\0"


def serve(kubelet):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("node.crt", "node.key")
    server = socketserver.ThreadingTCPServer((NODE_IP, PORT), Exec)
    server.socket, server.kubelet = context.wrap_socket(server.socket, server_side=True), kubelet
    server.serve_forever()


class Exec(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        """kubectl tries an older protocol after a refusal."""
        self.wfile.write(b"HTTP/1.0 500 Error\r\n\r\ncontainer not found")

    def do_GET(self):
        url, self._lock = urllib.parse.urlsplit(self.path), threading.Lock()
        if not (container := self.server.kubelet.container_of(tuple(url.path.split("/")[2:4]))):
            self.do_POST()
            return
        self._accept()
        query, pipe = urllib.parse.parse_qs(url.query, keep_blank_values=True), subprocess.PIPE
        stdin = pipe if "input" in query else subprocess.DEVNULL
        child = subprocess.Popen(container.inside(query["command"]), stdin=stdin, stdout=pipe, stderr=pipe)
        reader = spawn(self._receive, child.stdin)
        for thread in (spawn(self._copy, STDOUT, child.stdout), spawn(self._copy, STDERR, child.stderr)):
            thread.join()
        cause = {"reason": "ExitCode", "message": str(child.wait() % 256)}
        failure = {"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [cause]}}
        self._send(BINARY, STATUS + json.dumps(failure if child.returncode else {"status": "Success"}).encode())
        self._send(CLOSE, struct.pack("!H", 1000))
        reader.join(5)

    def _accept(self):
        key = f"{self.headers['Sec-WebSocket-Key']}258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
        proof = base64.b64encode(hashlib.sha1(key.encode()).digest())
        self.wfile.write(
            b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Protocol: v5.channel.k8s.io\r\nSec-WebSocket-Accept: %s\r\n\r\n" % proof
        )

    def _send(self, opcode, data):
        size = bytes([len(data)]) if len(data) < 126 else struct.pack("!BH", 126, len(data))
        with self._lock, contextlib.suppress(OSError):
            self.wfile.write(bytes([128 | opcode]) + size + data)

    def _copy(self, stream, pipe):
        while data := pipe.read1(16384):
            self._send(BINARY, stream + data)

    def _receive(self, stdin):
        with contextlib.suppress(OSError, ValueError):
            while len(head := self.rfile.read(2)) == 2 and (opcode := head[0] & 15) != CLOSE:
                if (size := head[1] & 127) >= 126:
                    size = int.from_bytes(self.rfile.read(2 if size == 126 else 8))
                mask = itertools.cycle(self.rfile.read(4))
                data = bytes(byte ^ next(mask) for byte in self.rfile.read(size))
                if opcode == PING:
                    self._send(PONG, data)
                elif stdin and opcode == BINARY and data == END_OF_STDIN:
                    stdin.close()
                elif stdin:
                    stdin.write(data if opcode == CONTINUATION else data[1:])
                    stdin.flush()
