"""The files in tls_dir as other tools, platforms and people write them."""

from __future__ import annotations

import os
import ssl
from contextlib import suppress

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage
from twisted.internet.task import Clock

from tests.support.certificates import Made, write_tls_dir
from txraft.admin.cli.certs import write_certificates
from txraft.admin.private_files import read_private, read_token
from txraft.config.reading import parse_config
from txraft.errors import ConfigError
from txraft.net.client_tls import make_context
from txraft.net.refused import read_refused, refused_name
from txraft.net.tls import Tls
from txraft.server.assembly import read_tls_dir
from txraft.server.renewal import POLL_S, Renewal

US = "127.0.0.1:29922"
PEM = serialization.Encoding.PEM


ROOT = Made("root", days=(-9, 900))
MIDDLE = Made("middle", ROOT, days=(-9, 900))


def leaf(issuer=MIDDLE, uris=(f"txraft://{US}",), **more):
    return Made("n1", issuer, uris, **more)


def write(directory, own, chain=(MIDDLE,), authorities=(ROOT,), password=None):
    write_tls_dir(directory, own, chain, authorities, password)
    return parse_config(f"tls_dir={directory}", "raft.conf")


def test_a_chain_with_the_names_of_cert_manager_is_accepted(tmp_path):
    credentials = read_tls_dir(write(tmp_path, leaf(uris=["txraft://other:1", f"txraft://{US}"])))
    assert [each.subject for each in credentials.chain] == [MIDDLE.name]


EXPIRED = Made("old", ROOT, days=(-9, -1))
NO_AUTHORITY = Made("plain", ROOT, is_authority=False)


@pytest.mark.parametrize(
    ("own", "more", "reason"),
    [
        (leaf(), {"chain": ()}, "tls.crt isn't signed by the authority in ca.crt, but by CN=middle. If that is an"),
        (leaf(ROOT), {"chain": (), "authorities": [MIDDLE, ROOT]}, "tls.crt is under 'CN=root', but only the lowest"),
        (leaf(EXPIRED), {"chain": (), "authorities": [EXPIRED]}, "the certificate of the authority CN=old has expired"),
        (leaf(), {"password": b"secret"}, "tls.key has a password"),
        (leaf(uris=["spiffe://n1"]), {}, f"with the URI txraft://{US} as a subject alternative name"),
        (leaf(usages=[Usage.SERVER_AUTH]), {}, "tls.crt lacks the extended key usage clientAuth"),
        (leaf(usages=[Usage.CLIENT_AUTH]), {}, "tls.crt lacks the extended key usage serverAuth"),
        (leaf(days=(1, 9)), {}, "tls.crt isn't valid before"),
        (leaf(days=(-9, -1)), {}, "renew it with the tool that issued it"),
        (leaf(EXPIRED), {"chain": [EXPIRED]}, "the certificate of the authority CN=old has expired"),
        (leaf(NO_AUTHORITY), {"chain": [NO_AUTHORITY]}, "the authority CN=plain may not sign certificates"),
        (leaf(curve=ec.SECP256K1), {}, "tls.crt can't be used for TLS 1.3"),
    ],
)
def test_a_certificate_that_cannot_work_is_refused_with_the_reason(tmp_path, own, more, reason):
    with pytest.raises(ConfigError) as caught:
        read_tls_dir(write(tmp_path, own, **more))
    assert reason in caught.value.problem


@pytest.mark.parametrize(("days", "count"), [((-0.6, 0.4), 0), ((-0.8, 0.2), 1)])
def test_a_short_lived_certificate_is_named_only_when_its_renewal_is_late(tmp_path, days, count):
    assert len(Tls(read_tls_dir(write(tmp_path, leaf(days=days))), Clock()).warnings()) == count


@pytest.mark.parametrize(("days", "own_days"), [((-9, 2), (-1, 90)), ((-900, 29), (-0.1, 0.9))])
def test_an_authority_that_expires_soon_is_named(tmp_path, days, own_days):
    middle = Made("middle", ROOT, days=days)
    [warning] = Tls(read_tls_dir(write(tmp_path, leaf(middle, days=own_days), [middle])), Clock()).warnings()
    assert warning.startswith("the authority of this server's certificate is valid until")


# -- refused.txt and tokens


@pytest.mark.parametrize(
    "content",
    [
        "alice\r\n".encode("utf-8-sig"),
        b"carol, alice",
        b"carol alice,",
        b'"alice"',
        b"Alice",
        b"- 'alice'",
        b"alice;",
        b"CN=alice",
        b"txraft-operator://alice",
        b"alice  # reported by bob",
        b"# bob\n; bob\nalice#bob",
    ],
)
def test_refused_txt_locks_out_alice_and_not_bob(tmp_path, content):
    config = write(tmp_path, leaf())
    (tmp_path / "refused.txt").write_bytes(content)
    refused = read_tls_dir(config).refused
    assert [refused_name([name], refused) for name in ("alice", "ALICE", "bob")] == ["alice", "ALICE", ""]


@pytest.mark.parametrize(
    ("text", "name"),
    [("10.0.0.3", "10.0.0.3:29922"), ("[0::1]:1", "[::1]:1"), ("Ann Lee", "Ann Lee"), ('"Lee, Ann"', "Lee, Ann")],
)
def test_other_spellings_of_a_name_are_locked_out(text, name):
    assert refused_name([name], read_refused(text)) == name


@pytest.mark.parametrize("text", ["[fe80::1%enP2]:1", "txraft://[fe80:0::1%enP2]:1", "fe80::1%enP2"])
def test_a_server_with_a_link_local_address_is_locked_out(text):
    assert refused_name(["[fe80::2%enP2]:1", "[fe80::1%enP2]:1"], read_refused(text)) == "[fe80::1%enP2]:1"


@pytest.mark.parametrize(
    "line", ["alice; bob", "alice (by bob)", "alice - stolen", '"alice', "certs/alice", "alice.", "al\u200bice", "a*"]
)
def test_a_line_that_may_mean_something_else_is_refused(line):
    with pytest.raises(ValueError, match=r"refused\.txt, line 2: .* is not a name"):
        read_refused(f"carol\n{line}")


def test_a_token_may_have_a_byte_order_mark(tmp_path):
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("0123456789abcdef\r\n", "utf-8-sig")
    assert read_token(str(tmp_path / "token")) == b"0123456789abcdef"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_token_in_another_encoding_is_refused(tmp_path, encoding):
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("0123456789abcdef", encoding)
    with pytest.raises(ConfigError, match="/token: line 1 isn't UTF-8; save the file as UTF-8"):
        read_token(str(tmp_path / "token"))


def test_the_group_may_have_a_secret_only_if_it_has_the_directory_too(tmp_path):
    key = tmp_path / "key"
    key.write_text("secret")
    key.chmod(0o660)
    with pytest.raises(ConfigError, match="chmod 600"):
        read_private(str(key), "key")
    tmp_path.chmod(0o770)
    assert read_private(str(key), "key") == "secret"
    key.chmod(0o664)
    with pytest.raises(ConfigError, match="chmod 600"):
        read_private(str(key), "key")


# -- renewal


def swap(link, target):
    """Do what the kubelet does with a secret."""
    os.symlink(target, f"{link}.new")
    os.replace(f"{link}.new", link)


@pytest.fixture
def renewing(tmp_path):
    """A clock, the service, and the credentials that it has made active. `tls_dir` is a link, named `now`."""
    write(tmp_path / "first", leaf())
    swap(tmp_path / "now", "first")
    clock, used = Clock(), []
    effects = {"tls_dir": lambda config: used.append(read_tls_dir(config))}
    renewal = Renewal(clock, parse_config(f"tls_dir={tmp_path}/now", "raft.conf"), effects)
    renewal.startService()
    return clock, renewal, used


def test_new_files_behind_a_swapped_link_are_read_once(tmp_path, renewing):
    clock, _, used = renewing
    clock.advance(POLL_S)
    write(tmp_path / "second", renewed := leaf())
    swap(tmp_path / "now", "second")
    clock.pump([POLL_S] * 3)
    assert [each.certificate.public_bytes(PEM) for each in used] == [renewed.pem]


def test_a_wrong_file_is_reported_until_it_is_right_or_gone(tmp_path, renewing):
    clock, renewal, used = renewing
    (tmp_path / "now" / "refused.txt").write_text("alice; bob")
    clock.advance(POLL_S)
    assert renewal.warnings() == []
    clock.advance(POLL_S)
    assert ("refused.txt, line 1" in renewal.warnings()[0], used) == (True, [])
    (tmp_path / "now" / "refused.txt").unlink()
    clock.advance(POLL_S)
    assert (renewal.warnings(), len(used)) == ([], 1)


def test_the_path_of_a_reloaded_configuration_is_watched(tmp_path, renewing):
    clock, renewal, used = renewing
    renewal.effects["tls_dir"](write(tmp_path / "elsewhere", leaf()))
    (tmp_path / "elsewhere" / "refused.txt").write_text("alice")
    clock.advance(POLL_S)
    assert used[-1].refused == {"alice"}


def shake_hands(context, server_dir):
    """Connect in memory to a server that has the files in `server_dir`."""
    other = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    other.load_cert_chain(server_dir / "server.pem", server_dir / "server.key")
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = context.wrap_bio(back, there), other.wrap_bio(there, back, server_side=True)
    for end in (client, server) * 2:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return client.version()


def test_a_client_uses_renewed_files_for_its_next_connection(tmp_path):
    for name in ("old", "new"):
        write_certificates(str(tmp_path / name), [US], ["alice"])
    swap(tmp_path / "now", "old/alice")
    context = make_context(str(tmp_path / "now"))
    assert shake_hands(context, tmp_path / "old" / US) == "TLSv1.3"
    swap(tmp_path / "now", "new/alice")
    assert shake_hands(context, tmp_path / "new" / US) == "TLSv1.3"
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(context, tmp_path / "old" / US)


def test_new_clients_share_a_context_until_a_file_changes(tmp_path):
    write_certificates(str(tmp_path), [US], ["alice"])
    own = tmp_path / "alice"
    first = make_context(str(own))
    assert make_context(str(own)) is first
    (own / "client.key").write_text("half of a copy")
    with pytest.raises(ValueError, match=r"client.pem or its key can't be used"):
        make_context(str(own))
    assert shake_hands(first, tmp_path / US) == "TLSv1.3"
    with pytest.raises(ValueError, match=r"ca.pem/ca.pem or its key can't be used"):
        make_context(str(own / "ca.pem"))


def test_a_dangling_link_to_a_certificate_is_named_although_the_context_without_one_is_shared(tmp_path):
    write_certificates(str(tmp_path), [US], ["alice"])
    for name in ("client.pem", "client.key"):
        (tmp_path / "alice" / name).unlink()
    make_context(str(tmp_path / "alice"))
    (tmp_path / "alice" / "client.pem").symlink_to("nowhere")
    with pytest.raises(ValueError, match=r"client.pem or its key can't be used"):
        make_context(str(tmp_path / "alice"))
