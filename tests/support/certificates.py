"""Authorities as the `openssl` program makes them, and certificates of any age."""

from __future__ import annotations

import datetime
import pathlib
import shutil
import subprocess

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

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


class Made:
    """
    A certificate as another tool makes it. Without `uris`, it is an authority's. `days` count from today.

    :param key: an existing authority's key, to cross-sign or renew that authority.
    :param has_ids: whether to include key identifiers.
    """

    def __init__(
        self, name, issuer=None, uris=(), usages=(), days=(-1, 90), is_authority=None, curve=ec.SECP256R1, key=None,
        has_ids=False,
    ):  # fmt: skip
        self.key = key or ec.generate_private_key(curve())
        self.name = x509.Name.from_rfc4514_string(f"CN={name}")
        issuer, now = issuer or self, datetime.datetime.now(datetime.UTC)
        begin, end = (now + datetime.timedelta(days=each) for each in days)
        builder = x509.CertificateBuilder(issuer.name, self.name, self.key.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(begin).not_valid_after(end)
        is_authority = not uris if is_authority is None else is_authority
        builder = builder.add_extension(x509.BasicConstraints(is_authority, None), True)
        if uris:
            names = [x509.UniformResourceIdentifier(uri) for uri in uris]
            builder = builder.add_extension(x509.SubjectAlternativeName(names), False)
        if usages:
            builder = builder.add_extension(x509.ExtendedKeyUsage(usages), False)
        if has_ids:
            builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()), False)
            # OpenSSL's long form, which also names the issuer's certificate, needs longer DER lengths.
            key_id = x509.SubjectKeyIdentifier.from_public_key(issuer.key.public_key()).digest
            more = ([x509.DNSName("x" * 200)], issuer.serial) if has_ids == "long" else (None, None)
            builder = builder.add_extension(x509.AuthorityKeyIdentifier(key_id, *more), False)
        certificate = builder.sign(issuer.key, hashes.SHA256())
        self.serial, self.pem = certificate.serial_number, certificate.public_bytes(serialization.Encoding.PEM)


def write_tls_dir(directory: pathlib.Path, own: Made, chain, authorities, password: bytes | None = None) -> str:
    """Write the files with the names of cert-manager, and return the directory."""
    directory.mkdir(exist_ok=True)
    protection = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
    key = own.key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, protection)
    (directory / "tls.key").touch(0o600)
    (directory / "tls.key").write_bytes(key)
    (directory / "tls.crt").write_bytes(b"".join(each.pem for each in (own, *chain)))
    (directory / "ca.crt").write_bytes(b"".join(each.pem for each in authorities))
    return str(directory)
