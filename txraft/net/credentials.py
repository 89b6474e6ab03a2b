"""
Loads and validates the TLS credentials of a server or client: its certificate, key and trusted authorities.

This module needs pyOpenSSL and `cryptography`, so import it only where TLS is configured.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import attrs
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import SSL, crypto

from txraft.net.certificates import is_by_raftctl, names_in, server_id_in, server_ids_in
from txraft.net.client_tls import has_only_authority, own_files
from txraft.net.refused import FILE, read_refused, refused_name
from txraft.net.trust import WAY_BACK, certificates_in, chain_for, trusted_among
from txraft.util.text import decode

CertificateCheck = Callable[[SSL.Connection, crypto.X509, int, int, int], bool]
"""A verify callback for the peer's certificate. The integers are OpenSSL's error, the chain depth and its verdict."""

_CODES = SSL.X509VerificationCodes
_NO_ISSUER = (
    _CODES.ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY,
    _CODES.ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE,
    _CODES.ERR_SELF_SIGNED_CERT_IN_CHAIN,
    _CODES.ERR_DEPTH_ZERO_SELF_SIGNED_CERT,
    _CODES.ERR_CERT_SIGNATURE_FAILURE,
)
_PSS = x509.SignatureAlgorithmOID.RSASSA_PSS
_ERR_EC_KEY_EXPLICIT_PARAMS = 94
_FORBIDDEN_NAME = "has a name that its authority's name constraints forbid: use an authority that permits the name"
_WHY_UNUSABLE = {
    _CODES.ERR_INVALID_CA: "may not sign certificates: use an authority with CA:TRUE and the key usage keyCertSign",
    _CODES.ERR_PERMITTED_VIOLATION: _FORBIDDEN_NAME,
    _CODES.ERR_EXCLUDED_VIOLATION: _FORBIDDEN_NAME,
    _ERR_EC_KEY_EXPLICIT_PARAMS: "has explicit curve parameters: create it again with ec_param_enc:named_curve",
}


@attrs.frozen
class Credentials:
    """
    The certificate, key and trusted authorities of one side of a TLS connection.

    Create an instance with `read_credentials` or `client_credentials`.

    :ivar certificate: None for a client that has only a password. Then `key` is None, too.
    :ivar authorities: all certificates in `ca.pem`. `trusted` has the ones that `txraft.net.trust` selects.
    :ivar chain: the intermediate certificates between `certificate` and one of the `authorities`.
    :ivar refused: the names in `refused.txt`.
    :ivar verified: for a server, the certificates that OpenSSL has verified, from `certificate` to its highest issuer.
    """

    certificate: x509.Certificate | None
    key: Any = attrs.field(repr=False)
    authorities: tuple[x509.Certificate, ...]
    refused: frozenset[str] = frozenset()
    chain: tuple[x509.Certificate, ...] = ()
    verified: tuple[x509.Certificate, ...] = ()
    trusted: tuple[x509.Certificate, ...] = attrs.field(init=False)

    @trusted.default
    def _select_trusted(self) -> tuple[x509.Certificate, ...]:
        return tuple(map(x509.load_der_x509_certificate, trusted_among(_der(self.authorities))))

    def why_untrusted(self, certificate: x509.Certificate) -> str:
        """Explain the refusal of a chain that ends with `certificate`, if `ca.pem` has its issuer. Else return ""."""
        if all(each in self.trusted or each.subject != certificate.issuer for each in self.authorities):
            return ""
        issuer, lowest = certificate.issuer.rfc4514_string(), [each.subject.rfc4514_string() for each in self.trusted]
        return (
            f"is under {issuer!r}, but only the lowest authorities in ca.pem are trusted. Get a certificate from "
            f"{' or '.join(map(repr, lowest))}, or, {WAY_BACK}"
        )

    def context(self, check: CertificateCheck, needs_certificate: bool = True, to_root: bool = False) -> SSL.Context:
        """
        Return a TLS 1.3 context for use as either client or server.

        :param needs_certificate: whether clients must present a certificate.
        :param to_root: verify chains up to their root, as other programs do. Never use this for real connections.
        """
        context = SSL.Context(SSL.TLS_METHOD)
        context.set_min_proto_version(SSL.TLS1_3_VERSION)
        context.set_mode(SSL.MODE_RELEASE_BUFFERS)
        # A resumed session would skip `check`, and with it refused.txt.
        context.set_options(SSL.OP_NO_TICKET)
        context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
        context.set_session_id(b"txraft")
        if self.certificate is not None:
            context.use_certificate(self.certificate)
            context.use_privatekey(self.key)
        for intermediate in self.chain:
            context.add_extra_chain_cert(intermediate)
        store: Any = context.get_cert_store()
        store.set_flags(0 if to_root else crypto.X509StoreFlags.PARTIAL_CHAIN)
        for authority in self.authorities if to_root else self.trusted:
            store.add_cert(crypto.X509.from_cryptography(authority))
        context.set_verify(SSL.VERIFY_PEER | (SSL.VERIFY_FAIL_IF_NO_PEER_CERT if needs_certificate else 0), check)
        return context


def read_credentials(
    certificate: str,
    key: str,
    authorities: str,
    server_id: str,
    refused: str = "",
    files: Sequence[str] = ("server.pem", "server.key", "ca.pem"),
) -> Credentials:
    """
    Parse and validate a server's credentials, given as PEM texts and the contents of `refused.txt`.

    :param files: the file names of the first three arguments, for error messages.
    :raises ValueError: a text is invalid, or doesn't match the other texts or `server_id`. The message names the file.
    """
    credentials = load_credentials(certificate, key, authorities, files)
    assert credentials.certificate is not None
    named = server_ids_in(credentials.certificate)
    if server_id not in named:
        whose = f"is the certificate of {', '.join(named)}" if named else "names no server"
        raise ValueError(
            f"{files[0]} {whose}, but this server is {server_id}: run `raftctl certs {server_id}`, or get a "
            f"certificate with the URI txraft://{server_id} as a subject alternative name"
        )
    names = read_refused(refused)
    if own := refused_name(names_in(credentials.certificate), names):
        raise ValueError(
            f"{FILE} lists {own}, which is this server{'' if own == server_id else ' according to its certificate'}"
        )
    verified = verified_chain(credentials, files[0], files[2])
    # A peer that has only the root needs all intermediate authorities, even if they are only in our ca.pem.
    return attrs.evolve(credentials, refused=names, verified=verified, chain=credentials.chain or verified[1:])


def client_credentials(directory: str) -> Credentials:
    """
    Return the credentials of a client, from the files in a directory. See `own_files`.

    :raises ValueError: a file can't be used. The message names it.
    """
    paths = own_files(directory)
    if has_only_authority(directory):
        return Credentials(None, None, _certificates(_read(paths[2]), f"tls_dir: {paths[2]}"))
    certificate, key, authorities = map(_read, paths)
    try:
        loaded = load_credentials(certificate, key, authorities, [os.path.basename(path) for path in paths])
    except ValueError as error:
        raise ValueError(f"tls_dir: {directory}: {error}") from None
    chain = chain_for(certificates_in(certificate.encode()), _der(loaded.authorities))
    return attrs.evolve(loaded, chain=tuple(map(x509.load_der_x509_certificate, chain))) if chain else loaded


def _der(certificates: Sequence[x509.Certificate]) -> list[bytes]:
    return [each.public_bytes(Encoding.DER) for each in certificates]


def _read(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return decode(file.read())
    except OSError as error:
        raise ValueError(f"tls_dir: {path} can't be read: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"tls_dir: {path}: {error}, or as PEM if it is a certificate or a key") from None


def _certificates(text: str, file: str) -> tuple[x509.Certificate, ...]:
    try:
        return tuple(x509.load_pem_x509_certificates(text.encode()))
    except (ValueError, x509.InvalidVersion):
        raise ValueError(f"{file} has no certificate in PEM format; convert it with `openssl x509`") from None


def load_credentials(certificate: str, key: str, authorities: str, files: Sequence[str]) -> Credentials:
    """
    Parse three PEM texts, and find the certificate that belongs to the key. Nothing is verified.

    :raises ValueError: a text is invalid, or no certificate belongs to the key. The message names one of the `files`.
    """
    found = _certificates(certificate, files[0])
    try:
        own_key = load_pem_private_key(key.encode(), None)
    except TypeError:
        raise ValueError(
            f"{files[1]} has a password; `openssl pkey -in {files[1]}` prints the key without it"
        ) from None
    except (ValueError, UnsupportedAlgorithm):
        raise ValueError(f"{files[1]} has no private key in PEM format") from None
    trusted = _certificates(authorities, files[2])
    own = next((each for each in found if has_key(each, own_key)), None)
    if own is None:
        raise ValueError(f"{files[1]} doesn't belong to {files[0]}; copy both again")
    return Credentials(own, own_key, trusted, chain=tuple(each for each in found if each != own))


def has_key(certificate: x509.Certificate, key: Any) -> bool:
    """Return True if a certificate belongs to a private key."""
    with suppress(UnsupportedAlgorithm):
        return bool(certificate.public_key() == key.public_key())
    return False


def verified_chain(
    credentials: Credentials, own: str, authorities: str, is_server: bool = True
) -> tuple[x509.Certificate, ...]:
    """
    Verify a certificate by in-memory handshakes with itself, and return the chain from leaf to highest known issuer.

    This way OpenSSL checks the certificates exactly as it will on the servers: in the client role, and if `is_server`,
    also in the server role. It also checks the chain up to the root, whose expiry and name constraints matter to
    clients such as redis-cli.

    :param own: what error messages call the certificate. `authorities` is their name for the file of authorities.
    :raises ValueError: the handshake fails.
    """

    def check(_: SSL.Connection, certificate: crypto.X509, error: int, depth: int, is_valid: int) -> bool:
        # The second condition means that ca.pem has an intermediate authority without its root.
        if is_valid or error == _CODES.ERR_UNABLE_TO_GET_ISSUER_CERT:
            return True
        if error in _NO_ISSUER and (why := credentials.why_untrusted(certificate.to_cryptography())):
            raise ValueError(f"{own} {why}")
        raise ValueError(_why_invalid(certificate.to_cryptography(), error, depth, own, authorities))

    try:
        _shake_hands(credentials.context(check), is_server)
        return _shake_hands(credentials.context(check, to_root=True), is_server)
    except SSL.Error as error:
        reasons = ", ".join(str(each[-1]) for each in error.args[0])
        advice = "use an RSA (2048 bits or more), ECDSA (P-256 or P-384) or Ed25519 key, and sign with SHA-256"
        raise ValueError(f"{own} can't be used for TLS 1.3: {reasons}; {advice}") from None


def _shake_hands(context: SSL.Context, is_server: bool) -> tuple[x509.Certificate, ...]:
    client, server = SSL.Connection(context, None), SSL.Connection(context, None)
    if not is_server:
        client.set_verify(SSL.VERIFY_NONE, lambda *_: True)
    client.set_connect_state()
    server.set_accept_state()
    # Three rounds, because OpenSSL may ask the client once to repeat its hello.
    for end, other in ((client, server), (server, client)) * 3:
        with suppress(SSL.WantReadError):
            end.do_handshake()
        with suppress(SSL.WantReadError):
            other.bio_write(end.bio_read(1 << 21))
    return tuple(server.get_verified_chain(as_cryptography=True) or ())


def _why_invalid(certificate: x509.Certificate, error: int, depth: int, own: str, authorities: str) -> str:
    issuer = certificate.issuer.rfc4514_string()
    what = own if depth == 0 else f"the certificate of the authority {certificate.subject.rfc4514_string()}"
    if error == _CODES.ERR_CERT_SIGNATURE_FAILURE and certificate.signature_algorithm_oid == _PSS:
        return f"the RSA-PSS key of {issuer} doesn't allow the signature of {what}: use a key without restrictions"
    if error in _NO_ISSUER:
        return (
            f"{own} isn't signed by the authority in {authorities}, but by {issuer}. If that is an intermediate "
            f"authority, append its certificate to {own}"
        )
    if error == _CODES.ERR_CERT_HAS_EXPIRED:
        advice = f"renew it with {how_to_renew(certificate)}" if depth == 0 else "replace the authority"
        return f"{what} has expired on {certificate.not_valid_after_utc:%Y-%m-%d}: {advice}"
    if error == _CODES.ERR_CERT_NOT_YET_VALID:
        return f"{what} isn't valid before {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC: check the clock"
    if error == _CODES.ERR_INVALID_PURPOSE:
        if missing := _missing_usage(certificate):
            return f"{what} lacks the extended key usage {missing}; each server is also a client of the others"
        return f"{what} lacks the key usage {'digitalSignature' if depth == 0 else 'keyCertSign'}"
    if error in _WHY_UNUSABLE:
        return f"{what} {_WHY_UNUSABLE[error]}"
    words = (name.removeprefix("ERR_") for name, number in vars(_CODES).items() if number == error)
    return f"OpenSSL refuses {what}: {next(words, f'error {error}').lower().replace('_', ' ')}; see `openssl verify`"


def _missing_usage(certificate: x509.Certificate) -> str:
    needed = {"serverAuth": ExtendedKeyUsageOID.SERVER_AUTH, "clientAuth": ExtendedKeyUsageOID.CLIENT_AUTH}
    with suppress(x509.ExtensionNotFound):
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        return " and ".join(name for name, usage in needed.items() if usage not in usages)
    return ""


def how_to_renew(certificate: x509.Certificate) -> str:
    """Return the command or tool that renews a server's certificate, as a phrase for use in a message."""
    return f"`raftctl certs {server_id_in(certificate)}`" if is_by_raftctl(certificate) else "the tool that issued it"
