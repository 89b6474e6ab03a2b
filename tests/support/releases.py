"""Earlier releases, from the repository's history."""

from __future__ import annotations

import http.client
import json
import os
import pathlib
import subprocess
from contextlib import closing

import pytest

from tests.support.processes import DEADLINE_S, ROOT, TWISTD, connected
from txraft.typed.calls import wire

RELEASES = {
    "0.1": "acbcfc3",
    "0.2": "b55ec4d",
    "0.3": "b97c73f9",
    "0.4": "8abd7ae4",
    "0.5": "2aad8254",
    "0.6": "cad3048b",
    "0.7": "2e80059b",
    "0.8": "d5d291b7",
    "0.9": "d9cb5ba9",
    "0.10": "739d1e0b",
    "0.11": "21eed894",
    "0.12": "ce259378",
    "0.13": "0e0c6c68",
    "0.14": "1bf72e5a",
    "0.15": "783f23c9",
}
*_, REFUSED, PREVIOUS = RELEASES
"""Only the `PREVIOUS` release may run beside this checkout. `REFUSED` is the newest one that may not."""


def numbers_of(release: str) -> tuple[int, ...]:
    """Return (0, 10) for "0.10". Compare releases by these numbers, because as a text or a float 0.10 is below 0.9."""
    return tuple(map(int, release.split(".")))


def since(first):
    """
    Return the releases from this one on, as parameters. All but the last are marked `full`.

    The last one has the id "last", so that a list of tests can name it once for all releases.
    """
    *earlier, last = [*RELEASES][[*RELEASES].index(first) :]
    return [*(pytest.param(each, marks=pytest.mark.full) for each in earlier), pytest.param(last, id="last")]


def check_out(release: str, directory: pathlib.Path) -> pathlib.Path:
    """Put the packages of a release into a directory, and return that."""
    command = ["git", "-C", str(ROOT), "archive", RELEASES[release], "txraft", "twisted"]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout lacks the history: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory


def server_command(directory: pathlib.Path, *paths: pathlib.Path) -> list[str]:
    """Return the command that starts a server of the release in this directory. `paths` have further packages."""
    paths = (directory, *paths)
    # If this checkout is installed, its plugins are in Twisted's own directory, which would come first.
    plugins = f"import twisted.plugins as p; p.__path__[:] = {[str(each / 'twisted' / 'plugins') for each in paths]}"
    twistd = [*TWISTD[:-1], f"{plugins}; {TWISTD[-1]}"]
    search_path = os.pathsep.join(map(str, paths))
    return ["env", f"PYTHONPATH={search_path}", *twistd, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"]


def post_with_key(
    port: int, method: str, arguments: dict[str, object], key: str, field: str = "exception"
) -> tuple[int, object]:
    """Return the status of a call at an `api_port`, and the result or this field of the error. 0: no answer."""
    headers = {"Content-Type": "application/json", "Idempotency-Key": key}
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection:
            connection.request("POST", f"/call/{method}", json.dumps(arguments), headers)
            answer = connection.getresponse()
            body = json.load(answer)
    except (OSError, http.client.HTTPException):
        return 0, None
    return answer.status, body if answer.status == 200 else body.get(field)


def reply_to(port, request):
    reader = wire.Reader(wire.Reply, 1 << 20)
    with connected(port) as connection:
        connection.sendall(wire.encode(wire.Hello(1)) + wire.encode(request))
        replies = []
        while len(replies) < 2:
            data = connection.recv(4096)
            assert data, "the server has closed the connection"
            replies += reader.feed(data)
    return replies[1]
