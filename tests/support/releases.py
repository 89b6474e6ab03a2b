"""Earlier releases, from the repository's history."""

from __future__ import annotations

import pathlib
import subprocess

import pytest

from tests.support.processes import ROOT, TWISTD

RELEASES = {"0.1": "acbcfc3", "0.2": "b55ec4d", "0.3": "b97c73f9"}


def check_out(release: str, directory: pathlib.Path) -> pathlib.Path:
    """Put the packages of a release into a directory, and return that."""
    command = ["git", "-C", str(ROOT), "archive", RELEASES[release], "txraft", "twisted"]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout lacks the history: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory


def server_command(directory: pathlib.Path) -> list[str]:
    """Return the command that starts a server of the release in this directory."""
    # If this checkout is installed, its plugins are in Twisted's own directory, which would come first.
    plugins = f"import twisted.plugins as p; p.__path__[:] = [{str(directory / 'twisted' / 'plugins')!r}]"
    twistd = [*TWISTD[:-1], f"{plugins}; {TWISTD[-1]}"]
    return ["env", f"PYTHONPATH={directory}", *twistd, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"]
