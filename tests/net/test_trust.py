"""Which authorities in ca.pem are trusted, by servers and by both kinds of clients."""

from __future__ import annotations

import ssl
from contextlib import suppress

import pytest
from OpenSSL import SSL
from twisted.internet.task import Clock

from tests.support.certificates import Made, write_tls_dir
from txraft.net.client_tls import make_context
from txraft.net.credentials import client_credentials, read_credentials
from txraft.net.tls import HandshakeFailed, Tls
from txraft.net.trust import WAY_BACK, certificates_in, chain_for, trusted_among

US = "127.0.0.1:29922"


def authorities(has_ids):
    """Return authorities by name. `a_by_b` is the root `a`, cross-signed by the root `b`."""
    made = {name: Made(name, has_ids=bool(has_ids)) for name in ("a", "b")}
    for name, issuer in {"middle": "a", "printers": "a", "low": "middle", "other": "b"}.items():
        made[name] = Made(name, made[issuer], has_ids=has_ids)
    for name, issuer in ("ab", "ba"):
        made[f"{name}_by_{issuer}"] = Made(name, made[issuer], key=made[name].key, has_ids=has_ids)
    return made | {"a_renewed": Made("a", key=made["a"].key, has_ids=bool(has_ids)), "leaf": leaf(made["a"])}


def leaf(issuer):
    return Made("n1", issuer, [f"txraft://{US}"])


def trusted(made, listed):
    names = {certificates_in(each.pem)[0]: name for name, each in made.items()}
    file = b"".join(made[name].pem for name in listed)
    return {names[each] for each in trusted_among(certificates_in(file))}


FILES = {
    "a": "a",
    "a b": "a b",
    "a a_renewed": "a a_renewed",
    "middle": "middle",
    "middle a": "middle",
    "middle a a_renewed": "middle",
    "low middle a": "low",
    "middle printers a": "middle printers",
    "leaf a": "leaf a",
    # Two chains, during a replacement.
    "middle a  b": "middle b",
    "middle a  other b": "middle other",
    "middle a  printers a": "middle printers",
    "middle a  middle a": "middle",
    "a  middle a": "a middle",
    "low middle a  middle a": "low middle",
    # Cross-signed roots.
    "a a_by_b b": "a a_by_b",
    "a a_by_b b  b": "a a_by_b b",
    "middle a a_by_b b": "middle",
    "a b a_by_b b_by_a": "a b a_by_b b_by_a",
    "middle a b a_by_b b_by_a": "middle",
}


@pytest.mark.parametrize("has_ids", [False, True, "long"])
def test_only_the_lowest_authority_of_each_chain_is_trusted_in_any_order(has_ids):
    made = authorities(has_ids)
    expected = {listed: {*lowest.split()} for listed, lowest in FILES.items()}
    assert {listed: trusted(made, listed.split()) for listed in FILES} == expected
    assert {listed: trusted(made, listed.split()[::-1]) for listed in FILES} == expected


@pytest.mark.parametrize("has_ids", [True, "long"])
def test_authorities_with_the_same_name_are_distinguished_by_their_keys(has_ids):
    made = {"old": Made("ca", has_ids=True), "new": Made("ca", has_ids=True)}
    made["middle"] = Made("ca", made["old"], has_ids=has_ids)
    assert trusted(made, made) == {"middle", "new"}


MADE = authorities(True)
ROOT, MIDDLE, PRINTERS, LOW = (MADE[name] for name in ("a", "middle", "printers", "low"))


def shake_hands(directory, peer_directory, role):
    """Let `role` verify a peer in memory. The peer trusts everything under the root."""
    is_server = role == "server"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if is_server else ssl.PROTOCOL_TLS_SERVER)
    context.check_hostname = False
    context.load_verify_locations(cadata=ROOT.pem.decode())
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(f"{peer_directory}/tls.crt", f"{peer_directory}/tls.key")
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    peer = context.wrap_bio(there, back, server_side=not is_server)
    if role == "ssl client":
        own = make_context(str(directory)).wrap_bio(back, there)
    else:
        texts = [(directory / name).read_text() for name in ("tls.crt", "tls.key", "ca.crt")]
        credentials = read_credentials(*texts, US) if is_server else client_credentials(str(directory))
        own = Tls(credentials, Clock()).clientConnectionForTLS(None)
        (own.set_accept_state if is_server else own.set_connect_state)()
    for _ in range(3):
        if role != "ssl client" and back.pending:
            own.bio_write(back.read())
        with suppress(ssl.SSLWantReadError, SSL.WantReadError):
            own.do_handshake()
        if role != "ssl client":
            with suppress(SSL.WantReadError):
                there.write(own.bio_read(1 << 20))
        with suppress(ssl.SSLWantReadError):
            peer.do_handshake()
    return peer.version()


@pytest.mark.parametrize("role", ["server", "twisted client", "ssl client"])
@pytest.mark.parametrize("chain", [[PRINTERS], [PRINTERS, ROOT], [ROOT]], ids=["sibling", "with root", "by root"])
def test_another_certificate_under_the_root_is_refused_until_only_the_root_is_listed(tmp_path, role, chain):
    own = tmp_path / "own"
    write_tls_dir(own, leaf(MIDDLE), [MIDDLE], [ROOT, MIDDLE])
    assert shake_hands(own, write_tls_dir(tmp_path / "member", leaf(MIDDLE), [MIDDLE, ROOT], []), role) == "TLSv1.3"
    printer = write_tls_dir(tmp_path / "printer", leaf(chain[0]), chain, [])
    with pytest.raises((HandshakeFailed, ssl.SSLCertVerificationError)) as caught:
        shake_hands(own, printer, role)
    assert role == "ssl client" or WAY_BACK in str(caught.value)
    (own / "ca.crt").write_bytes(ROOT.pem)
    assert shake_hands(own, printer, role) == "TLSv1.3"


def test_an_untrusted_certificate_with_a_name_in_latin_1_is_an_ordinary_refusal(tmp_path):
    write_tls_dir(tmp_path, leaf(MIDDLE), [], [ROOT, MIDDLE])
    printer = leaf(Made("Muller"))
    # Replace the issuer's UTF8String with a T61String, which only OpenSSL can parse.
    changed = certificates_in(printer.pem)[0].replace(b"\x0c\x06Muller", b"\x14\x06M\xfcller")
    printer.pem = ssl.DER_cert_to_PEM_cert(changed).encode()
    with pytest.raises(HandshakeFailed, match="not from an authority"):
        shake_hands(tmp_path, write_tls_dir(tmp_path / "peer", printer, [], []), "server")


@pytest.mark.parametrize("role", ["server", "twisted client", "ssl client"])
@pytest.mark.parametrize("has_ids", [False, True])
def test_a_peer_with_only_the_root_gets_the_intermediates_that_are_only_in_our_ca_pem(tmp_path, role, has_ids):
    write_tls_dir(tmp_path, Made("n1", LOW, [f"txraft://{US}"], has_ids=has_ids), [], [ROOT, LOW, MIDDLE])
    assert shake_hands(tmp_path, write_tls_dir(tmp_path / "peer", leaf(LOW), [LOW], []), role) == "TLSv1.3"


def test_a_client_adds_only_its_own_issuers_and_only_those_that_openssl_would_omit():
    def added(own, *listed):
        return chain_for(*(certificates_in(b"".join(each.pem for each in file)) for file in (own, listed)))

    own = Made("app", LOW, is_authority=False, has_ids=True)
    assert added([own], ROOT, PRINTERS, MIDDLE, LOW) == certificates_in(LOW.pem + MIDDLE.pem)
    assert added([own], ROOT, LOW) == added([own, LOW], ROOT, MIDDLE, LOW) == []


def test_a_file_may_have_comments_crlf_a_key_a_revocation_list_and_disabled_certificates():
    disabled = b"".join(b"# " + line for line in PRINTERS.pem.splitlines(True))
    others = b"".join(
        b"-----BEGIN %b-----\nAAAA\n-----END %b-----\n" % (it, it) for it in (b"X509 CRL", b"PRIVATE KEY")
    )
    text = b"\xef\xbb\xbf" + MIDDLE.pem + b"M\xfcller's root:\n" + disabled + others + ROOT.pem.rstrip()
    assert certificates_in(text.replace(b"\n", b"\r\n")) == certificates_in(MIDDLE.pem) + certificates_in(ROOT.pem)


@pytest.mark.parametrize("text", [b"", b"hello", ROOT.pem[:300], ROOT.pem[:100] + ROOT.pem[200:], ROOT.pem.lower()])
def test_a_client_names_a_damaged_file_of_authorities(tmp_path, text):
    (tmp_path / "ca.pem").write_bytes(text)
    with pytest.raises(ValueError, match=r"^tls_dir: .*/ca\.pem "):
        make_context(str(tmp_path))
