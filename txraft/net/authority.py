"""
Creates a cluster's certificate authority (CA), and signs certificates with that CA or with one from another tool.

`txraft.net.certificates` describes the names in them. This module needs pyOpenSSL and `cryptography`, so import it only
where TLS is used.
"""

from __future__ import annotations

import datetime
import ipaddress
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import attrs
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, PublicKeyAlgorithmOID

from txraft.net.addresses import parse_address
from txraft.net.certificates import AUTHORITY_NAME, OPERATOR_SCHEME, SERVER_SCHEME
from txraft.net.credentials import Credentials, has_key, load_credentials, verified_chain

AUTHORITY_DAYS = 7300
_CLOCK_SKEW = datetime.timedelta(days=2)
"""
Certificates are backdated by this much, because the hosts' clocks may differ. A short-lived certificate is backdated by
only a tenth of its duration, or `txraft.net.tls.expires_soon` would be true for most of its life.
"""


@attrs.frozen
class Pair:
    """
    A certificate, followed by its intermediate authorities, and its private key, both as text in PEM format.

    :ivar authority_end: when one of the certificate's authorities expires, if the certificate itself expires later.
    """

    certificate: str
    key: str = attrs.field(repr=False)
    authority_end: datetime.datetime | None = None


def make_authority() -> Pair:
    """Create a self-signed certificate authority (CA), and return its certificate and key."""
    key = ec.generate_private_key(ec.SECP256R1())
    # The random suffix distinguishes an old authority from the new one that replaces it.
    name = _name(f"{AUTHORITY_NAME} {secrets.token_hex(4)}")
    builder = (
        _builder(name, name, key.public_key(), AUTHORITY_DAYS)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
    )
    return Pair(_pem([builder.sign(key, hashes.SHA256())]), _key_pem(key))


class Authority:
    """
    Signs certificates that are valid for a number of `days`, and verifies each one as the servers will.

    The constructor and the methods raise `ValueError`, with the cause and an action, if the result wouldn't work.

    :param certificates: the text of ca.pem. It may also have the authority's own issuers, and unrelated authorities.
    :param key: the text of ca.key.
    :ivar trusted: the text of ca.pem for servers and clients. It has only the certificates, because some tools keep
        the authority's key in the same file.
    """

    def __init__(self, certificates: str, key: str) -> None:
        own = load_credentials(certificates, key, certificates, ("ca.pem", "ca.key", "ca.pem"))
        self._key = own.key
        # A renewed authority may have kept its key. OpenSSL uses the first valid match, so the latest expiry is first.
        self._authorities = tuple(sorted(own.authorities, key=lambda each: each.not_valid_after_utc, reverse=True))
        self._issuer = next(each for each in self._authorities if has_key(each, self._key))
        self.trusted = _pem(self._authorities)
        try:
            self._name = self._issuer.subject
        except ValueError:
            raise ValueError(
                "the authority's name in ca.pem has an unsupported encoding, such as Latin-1; create its certificate "
                "again with OpenSSL's string_mask=utf8only"
            ) from None
        # OpenSSL would report the missing issuer of such a certificate first, although adding it wouldn't help.
        with suppress(x509.ExtensionNotFound):
            if not self._issuer.extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
                raise ValueError(
                    f"ca.key belongs to {self._name.rfc4514_string()}, which is no authority (CA:FALSE); "
                    "use the certificate and key of an authority"
                )

    def server(self, server_id: str, days: int) -> Pair:
        """
        Create a server certificate.

        For clients that verify the host name, it also lists the server's host, and the loopback addresses unless the
        authority's name constraints forbid them.
        """
        host, _ = parse_address(server_id, None)
        names = [x509.UniformResourceIdentifier(f"{SERVER_SCHEME}{server_id}"), _host_name(host)]
        loopback = [_host_name(each) for each in ("localhost", "127.0.0.1", "::1") if each != host]
        # The common name includes the port, or OpenSSL would check an IP address against constraints on DNS names.
        with suppress(ValueError):
            return self._issue(server_id, [*names, *loopback], days, is_server=True)
        return self._issue(server_id, names, days, is_server=True)

    def client(self, name: str, days: int) -> Pair:
        """Create a client certificate."""
        return self._issue(name, [], days)

    def operator(self, name: str, days: int) -> Pair:
        """Create an operator certificate. It also works as a client certificate."""
        return self._issue(name, [x509.UniformResourceIdentifier(f"{OPERATOR_SCHEME}{name}")], days)

    def _issue(self, name: str, names: Sequence[x509.GeneralName], days: int, is_server: bool = False) -> Pair:
        key = ec.generate_private_key(ec.SECP256R1())
        usages = [ExtendedKeyUsageOID.SERVER_AUTH] if is_server else []
        builder = (
            _builder(_name(name), self._name, key.public_key(), days)
            .add_extension(self._key_identifier(), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage([*usages, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        certificate = self._sign(builder)
        credentials = Credentials(certificate, key, self._authorities)
        chain = verified_chain(credentials, f"a certificate for {name}", "ca.pem", is_server)
        end = min(each.not_valid_after_utc for each in chain)
        sent = chain[:-1] if chain[-1].issuer == chain[-1].subject else chain
        return Pair(_pem(sent), _key_pem(key), end if end < certificate.not_valid_after_utc else None)

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the authority's own identifier if it has one, because tools compute it in different ways."""
        try:
            own = self._issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)

    def _sign(self, builder: x509.CertificateBuilder) -> x509.Certificate:
        issuer, key = self._issuer, self._key
        if isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey):
            return builder.sign(key, None)
        digest: Any = hashes.SHA256()
        if issuer.public_key_algorithm_oid != PublicKeyAlgorithmOID.RSASSA_PSS:
            return builder.sign(key, digest)
        scheme: Any = padding.PSS(padding.MGF1(digest), padding.PSS.DIGEST_LENGTH)
        if issuer.issuer == issuer.subject:
            # An RSA-PSS key may allow only certain parameters, and a root's own signature has them.
            digest, scheme = issuer.signature_hash_algorithm, issuer.signature_algorithm_parameters
        try:
            return builder.sign(key, digest, rsa_padding=scheme)
        except UnsupportedAlgorithm:
            raise ValueError("the RSA-PSS authority in ca.pem requires SHA-1; use a key without restrictions") from None


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: int
) -> x509.CertificateBuilder:
    now, duration = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - min(_CLOCK_SKEW, duration / 10))
        .not_valid_after(now + duration)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _pem(certificates: Iterable[x509.Certificate]) -> str:
    return "".join(each.public_bytes(serialization.Encoding.PEM).decode() for each in certificates)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> str:
    pem, pkcs8, open_text = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    return key.private_bytes(pem, pkcs8, open_text).decode()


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
