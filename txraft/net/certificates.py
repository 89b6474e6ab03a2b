"""
Extracts the names from a cluster's TLS certificates.

Each cluster has its own certificate authority (CA). A server's certificate contains its server id as a URI, such as
`txraft://10.0.0.1:29922`. An operator's certificate has a URI such as `txraft-operator://alice`, and a client's has no
URI. A certificate shared by several servers, such as the pods of a StatefulSet, has one URI per server. Client and
operator certificates can't be used by a server.

This module needs the package `cryptography`, so import it only where TLS is used.
"""

from __future__ import annotations

from cryptography import x509
from cryptography.x509.oid import NameOID

AUTHORITY_NAME = "txraft CA"
SERVER_SCHEME = "txraft://"
OPERATOR_SCHEME = "txraft-operator://"


def server_ids_in(certificate: x509.Certificate) -> list[str]:
    """Return the server ids in a certificate, or an empty list if it isn't a server certificate."""
    return _uris_in(certificate, SERVER_SCHEME)


def server_id_in(certificate: x509.Certificate) -> str:
    """Return the first server id that a certificate names, or an empty string."""
    return "".join(server_ids_in(certificate)[:1])


def operator_in(certificate: x509.Certificate) -> str:
    """Return the operator name in a certificate, or an empty string if it isn't an operator certificate."""
    return "".join(_uris_in(certificate, OPERATOR_SCHEME)[:1])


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
    return [*_uris_in(certificate, OPERATOR_SCHEME), *server_ids_in(certificate)] or common


def owner_in(certificate: x509.Certificate) -> str:
    """Return the name of the server, operator or client that a certificate belongs to."""
    return "".join(names_in(certificate)[:1])


def is_by_raftctl(certificate: x509.Certificate) -> bool:
    """Return True if the certificate's issuer is a CA that was created by `raftctl certs`."""
    return certificate.issuer.rfc4514_string().startswith(f"CN={AUTHORITY_NAME} ")
