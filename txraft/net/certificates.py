"""
Creates a cluster's TLS certificates, and extracts the names from them.

Each cluster has its own certificate authority (CA). A server's certificate contains its server id as a URI, such as
`txraft://10.0.0.1:29922`. An operator's certificate has a URI such as `txraft-operator://alice`, and a client's has no
URI. A certificate shared by several servers, such as the pods of a StatefulSet, has one URI per server. Client and
operator certificates can't be used by a server.

This module needs the package `cryptography`, so import it only where TLS is used.
"""

from __future__ import annotations

import datetime
import ipaddress
import secrets
from collections.abc import Sequence

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from txraft.net.addresses import parse_address

AUTHORITY_DAYS = 7300
_AUTHORITY = "txraft CA"
_SCHEME = "txraft://"
_OPERATOR_SCHEME = "txraft-operator://"
_CLOCK_SKEW = datetime.timedelta(days=2)
"""Certificates are backdated by this much, because the hosts' clocks may differ."""


def server_ids_in(certificate: x509.Certificate) -> list[str]:
    """Return the server ids in a certificate, or an empty list if it isn't a server certificate."""
    return _uris_in(certificate, _SCHEME)


def server_id_in(certificate: x509.Certificate) -> str:
    """Return the first server id that a certificate names, or an empty string."""
    return "".join(server_ids_in(certificate)[:1])


def operator_in(certificate: x509.Certificate) -> str:
    """Return the operator name in a certificate, or an empty string if it isn't an operator certificate."""
    return "".join(_uris_in(certificate, _OPERATOR_SCHEME)[:1])


def _uris_in(certificate: x509.Certificate, scheme: str) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return [uri.removeprefix(scheme) for uri in uris if uri.startswith(scheme)]


def names_in(certificate: x509.Certificate) -> list[str]:
    """Return the names of a certificate's operator or servers. For a client, return its common name."""
    common = [str(name.value) for name in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    return [*_uris_in(certificate, _OPERATOR_SCHEME), *server_ids_in(certificate)] or common


def owner_in(certificate: x509.Certificate) -> str:
    """Return the name of the server, operator or client that a certificate belongs to."""
    return "".join(names_in(certificate)[:1])


def is_by_raftctl(certificate: x509.Certificate) -> bool:
    """Return True if the certificate's issuer is a CA that was created by `raftctl certs`."""
    return certificate.issuer.rfc4514_string().startswith(f"CN={_AUTHORITY} ")


@attrs.frozen
class Pair:
    """A certificate and its private key, both as text in PEM format."""

    certificate: str
    key: str


def make_authority() -> Pair:
    """Create a self-signed certificate authority (CA), and return its certificate and key."""
    key = ec.generate_private_key(ec.SECP256R1())
    # The random suffix distinguishes an old authority from the new one that replaces it.
    name = _name(f"{_AUTHORITY} {secrets.token_hex(4)}")
    builder = (
        _builder(name, name, key.public_key(), key.public_key(), AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
    )
    return _signed(builder, key, key)


def make_server_certificate(authority: Pair, server_id: str, days: int) -> Pair:
    """
    Create a server certificate that is signed by `authority` and valid for `days` days.

    It also lists the server's host and the loopback addresses, for clients that verify the host name.

    :raises ValueError: the authority's key doesn't match its certificate, or the authority would expire first.
    """
    host, _ = parse_address(server_id, None)
    hosts = dict.fromkeys([host, "localhost", "127.0.0.1", "::1"])
    names = [x509.UniformResourceIdentifier(f"{_SCHEME}{server_id}"), *map(_host_name, hosts)]
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    return _issue(authority, host, names, usages, days)


def make_client_certificate(authority: Pair, name: str, days: int) -> Pair:
    """Create a client certificate that is signed by `authority` and valid for `days` days."""
    return _issue(authority, name, [], [ExtendedKeyUsageOID.CLIENT_AUTH], days)


def make_operator_certificate(authority: Pair, name: str, days: int) -> Pair:
    """Create an operator certificate that is valid for `days` days. It also works as a client certificate."""
    names = [x509.UniformResourceIdentifier(f"{_OPERATOR_SCHEME}{name}")]
    return _issue(authority, name, names, [ExtendedKeyUsageOID.CLIENT_AUTH], days)


def _issue(
    authority: Pair, name: str, names: Sequence[x509.GeneralName], usages: list[x509.ObjectIdentifier], days: int
) -> Pair:
    issuer = x509.load_pem_x509_certificate(authority.certificate.encode())
    issuer_key = serialization.load_pem_private_key(authority.key.encode(), None)
    if not isinstance(issuer_key, ec.EllipticCurvePrivateKey) or issuer_key.public_key() != issuer.public_key():
        raise ValueError("the certificate authority's key doesn't match its certificate")
    if datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days) > issuer.not_valid_after_utc:
        raise ValueError(f"the authority is valid until {issuer.not_valid_after_utc:%Y-%m-%d} only")
    key = ec.generate_private_key(ec.SECP256R1())
    builder = (
        _builder(_name(name), issuer.subject, key.public_key(), issuer_key.public_key(), days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return _signed(builder, issuer_key, key)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    issuer_key: ec.EllipticCurvePublicKey,
    days: int,
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key), critical=False)
    )


def _signed(
    builder: x509.CertificateBuilder, issuer_key: ec.EllipticCurvePrivateKey, key: ec.EllipticCurvePrivateKey
) -> Pair:
    certificate = builder.sign(issuer_key, hashes.SHA256())
    pem, pkcs8, open_text = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    return Pair(certificate.public_bytes(pem).decode(), key.private_bytes(pem, pkcs8, open_text).decode())


def _name(text: str) -> x509.Name:
    # X.509 limits a common name to 64 characters. Client names are shorter, and a server's full id is in its URI.
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _key_usage(signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )
