"""Authorities as the `openssl` program makes them, and certificates of any age."""

from __future__ import annotations

import datetime
import pathlib
import shutil
import subprocess

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")

REQUEST = "openssl req -x509 -days 3650 -subj /CN=root -out ca.pem -addext keyUsage=critical,keyCertSign"
NEW = f"{REQUEST} -noenc -keyout ca.key -newkey"
ROOT = f"{NEW} ed25519"
MIDDLE = "mv ca.pem root.pem; mv ca.key root.key; {} -subj /CN=middle -CA root.pem -CAkey root.key"
"""Follows the command for a root, and takes the command for an intermediate authority."""


def shell(directory: pathlib.Path, script: str) -> None:
    """Run commands in a directory, which may be new."""
    directory.mkdir(exist_ok=True)
    done = subprocess.run(["sh", "-ec", f"umask 077; {script}"], cwd=directory, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def redate(path: pathlib.Path, begin: float, end: float) -> None:
    """Give a certificate of `raftctl certs` a different lifetime, in days from now."""
    old, now = x509.load_pem_x509_certificate(path.read_bytes()), datetime.datetime.now(datetime.UTC)
    times = (now + datetime.timedelta(days=each) for each in (begin, end))
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, *times, list(old.extensions))
    key = serialization.load_pem_private_key((path.parent.parent / "ca.key").read_bytes(), None)
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
