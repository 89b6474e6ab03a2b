"""
Decides which authorities in a `ca.pem` are trusted: the lowest ones, and not those that have only issued them.

The root of an intermediate authority often signs for a whole company. Servers and all clients therefore pass only
`trusted_among` the file's certificates to OpenSSL, and let a chain end at any of them (a *partial chain*). This module
uses only the standard library, because clients don't need `cryptography`.
"""

from __future__ import annotations

import base64
import re
import ssl
from collections import Counter
from collections.abc import Sequence
from typing import Any

WAY_BACK = "to trust all certificates under the root, leave only the root in ca.pem"
LOWEST_ONLY = f"If ca.pem has an intermediate authority, its root isn't trusted; {WAY_BACK}"
"""Advice for the side of a failed handshake that can't know which authorities the refusing side has."""
MEMBERS_ONLY = "If a client uses the certificate of a server that isn't a member, run `raftctl certs --client NAME`"

_PEM = re.compile(rb"^(?:\xef\xbb\xbf)?-----BEGIN (?:X509 )?CERTIFICATE-----(.*?)-----END", re.MULTILINE | re.DOTALL)
# `ssl` doesn't decode the subject and authority key identifiers (RFC 5280 §4.2.1). Each match ends at the length byte.
_OWN_KEY_ID = re.compile(rb"\x06\x03\x55\x1d\x0e\x04.\x04(.)", re.DOTALL)
_ISSUER_KEY_ID = re.compile(rb"\x06\x03\x55\x1d\x23\x04(?:\x81|\x82.)?.\x30(?:\x81|\x82.)?.\x80(.)", re.DOTALL)


def certificates_in(pem: bytes) -> list[bytes]:
    """Return the certificates in a PEM file as DER, including repeated ones. :raises ValueError: bad base64."""
    return [*map(base64.b64decode, _PEM.findall(pem))]


def trusted_among(listed: Sequence[bytes]) -> list[bytes]:
    """
    Return the certificates to trust, given all those in a `ca.pem`. Both are in DER, and keep their order.

    A file with two chains, as while an authority is being replaced, trusts the lowest authority of each. So an issuer
    is trusted too if it is listed more often than the intermediate authorities that it has issued.

    :raises ValueError: the list is empty. :raises ssl.SSLError: a certificate is malformed.
    """
    names, intermediates = _parse(listed)
    issued = {issuer: {each for each in intermediates if _has_issued(issuer, each, names)} for issuer in names}
    below = {issuer: {*lower} for issuer, lower in issued.items()}
    for middle in names:
        for lower in below.values():
            lower |= below[middle] if middle in lower else set()
    counts = Counter(listed)

    def is_trusted(authority: bytes) -> bool:
        # Authorities that have cross-signed each other are on the same level.
        is_lowest = all(below[each] == below[authority] for each in below.get(authority, ()))
        return is_lowest or counts[authority] > sum(counts[each] for each in issued[authority])

    return [*filter(is_trusted, counts)]


def chain_for(own: Sequence[bytes], listed: Sequence[bytes]) -> list[bytes]:
    """
    Return the intermediate authorities to append to a client's certificate file `own`, given its `ca.pem`. All are DER.

    A server that has only the root needs all intermediates. OpenSSL completes a single certificate's chain, but only
    from the trusted authorities. The result is empty if those suffice, or if `own` already has a chain.
    """
    if len(own) != 1:
        return []
    (names, intermediates), chain = _parse(listed), [*own]
    for lower in chain:
        chain += [each for each in intermediates if each not in chain and _has_issued(each, lower, names)]
    return chain[1:] if {*chain[1:]} - {*trusted_among(listed)} else []


def _parse(listed: Sequence[bytes]) -> tuple[dict[bytes, Any], list[bytes]]:
    """Return each authority's names as `ssl` decodes them, and the authorities that aren't self-signed."""
    parser = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    parser.load_verify_locations(cadata=b"".join(listed))
    names = dict(zip(parser.get_ca_certs(binary_form=True), parser.get_ca_certs(), strict=True))
    return names, [each for each in names if not _has_issued(each, each, names)]


def _has_issued(issuer: bytes, certificate: bytes, names: dict[bytes, Any]) -> bool:
    """Compare key identifiers if both have them, because a new authority may have the name of the one it replaces."""
    own, wanted = _key_id(_OWN_KEY_ID, issuer), _key_id(_ISSUER_KEY_ID, certificate)
    if own and wanted:
        return own == wanted
    if certificate not in names:
        return True  # `ssl` decodes only the names of authorities. A peer ignores superfluous ones in a chain.
    return str(names[issuer]["subject"]).lower() == str(names[certificate]["issuer"]).lower()


def _key_id(pattern: re.Pattern[bytes], certificate: bytes) -> bytes:
    found = pattern.search(certificate)
    return certificate[found.end() :][: ord(found[1])] if found else b""
