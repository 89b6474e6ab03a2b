"""The same bytes sent to a real Redis and to the kv server: both must answer the same."""

from __future__ import annotations

import pathlib
import shutil

import pytest

from tests.support.kv import Server, resp
from tests.support.real_redis import MARKER, ask, redis_server

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs Debian's package redis"),
]


SCRIPTS = [
    # Lines outside of an array.
    b"\r\n\n  \r\nPING\r\n \t \r\nping\n",
    b"\r\n" + resp("PING") + b"\r\n\r\n" + resp("PING"),
    b"SET a \"two words\"\r\nGET a\r\nGET 'a'\r\n  GET   a  \r\nStrLen a\r\n",
    b'SET a "x\\x41\\n\\t\\r\\b\\a\\q\\"\\\\\\x4"\r\nGET a\r\n',
    b'SET a \'it\\\'s \\n\'\r\nGET a\r\nSET a ""\r\nGET a\r\nECHO a"b c"\r\nECHO a\\n\r\n',
    b'SET a "x"y\r\nPING\r\n',
    b'PING\r\nECHO "x\r\nPING\r\n',
    b"ECHO 'x\\'\r\nPING\r\n",
    b"PING\r\nfoo 1 'a b'\r\nGET\r\n+OK\r\n",
    # Commands that aren't arrays of bulk strings, or have no arguments.
    b"*0\r\n" + resp("PING"),
    b"*-1\r\n*-25\r\nPING\r\n*-1\r\n" + resp("ECHO", "*-1\r\n") + b"*-1\r\n",
    b"*-x\r\n",
    # Errors and the connection.
    b"SELECT 0\r\nSELECT 99\r\nSELECT 0\r\n",
    b"SELECT x\r\nSELECT 0\r\n",
    b"AUTH x\r\nPING\r\nAUTH default x\r\nPING\r\nAUTH a b c\r\nAUTH\r\nAUTH bob x\r\nAUTH default x\r\n",
    b"CLIENT SETNAME me\r\nRESET\r\nCLIENT GETNAME\r\nCLIENT REPLY ON\r\nCLIENT REPLY what\r\n",
    b"HELLO 9\r\nHELLO 2 AUTH bob x\r\nRESET\r\n",
    b"PING\r\nQUIT\r\nPING\r\n",
    b"INCR n\r\nINCRBY n 5\r\nDECRBY n x\r\nGETX n\r\nAPPEND n 1\r\nTYPE n\r\n",
    b"SET n 1\r\nMGET n none\r\nEXISTS n n none\r\nDEL n n\r\n",
    b"MSET a 1 b\r\nSCAN x\r\nSCAN 0 COUNT 0\r\nSCAN 0 COUNT 10000000000\r\nKEYS\r\n",
]


def test_the_replies_are_those_of_redis(tmp_path: pathlib.Path) -> None:
    with redis_server(tmp_path) as port:
        for script in SCRIPTS:
            expected = ask(port, b"FLUSHDB\r\n" + script)
            replies = Server().connect().send(b"FLUSHDB\r\n" + script + resp("PING", MARKER))
            assert replies == expected, script
