"""`raftctl certs` with an authority from another tool: it either signs, or says why not and writes nothing."""

from __future__ import annotations

import pytest
from cryptography import x509

from tests.support.certificates import MIDDLE, NEW, REQUEST, ROOT, needs_openssl, shell
from txraft.admin.cli import raftctl
from txraft.config.reading import parse_config
from txraft.server.assembly import read_tls_dir

pytestmark = needs_openssl

US = "10.0.0.1:29922"
OWN_KEY = f"{REQUEST} -key ca.key"
PSS_384 = f"{NEW} rsa-pss -pkeyopt rsa_pss_keygen_md:sha384"
CHAIN = f"{ROOT}; {MIDDLE.format(ROOT)}"

RENEW = "openssl x509 -in ca.pem -key ca.key -out c"
EXPIRE = f"{RENEW} -not_before 20200101000000Z -not_after 20210101000000Z || {RENEW} -days -1"
"""Older releases of OpenSSL lack the first two options, and newer ones refuse negative days."""


def encoded(mask):
    """Return the commands for a root whose name has the string types in `mask`."""
    extensions = "-addext basicConstraints=critical,CA:TRUE -addext subjectKeyIdentifier=hash"
    config = f"printf '[req]\\ndistinguished_name=d\\nstring_mask={mask}\\n[d]\\n' > config"
    return f"{config}; {ROOT} -config config -utf8 -subj /C=DE/O=Müller/CN=root {extensions}"


def certs(directory):
    return raftctl.main(["certs", "--dir", str(directory), US, "--client", "ann", "--operator", "olga"])


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


USABLE = {
    "rsa": f"{NEW} rsa:2048",
    "rsa 4096, pkcs1": full(f"openssl genrsa -traditional -out ca.key 4096; {OWN_KEY}"),
    "pss": full(f"{NEW} rsa-pss"),
    "pss, restricted": full(f"{PSS_384} -pkeyopt rsa_pss_keygen_mgf1_md:sha384"),
    "pss, intermediate": full(f"{ROOT}; {MIDDLE.format(f'{NEW} rsa-pss')}; cat root.pem >> ca.pem"),
    **{
        curve: full(f"openssl ecparam -name {curve} -genkey -out ca.key; {OWN_KEY}")
        for curve in ("prime256v1", "secp384r1", "secp521r1")
    },
    "ed448": full(f"{NEW} ed448"),
    "own key identifier": f"{ROOT} -addext subjectKeyIdentifier=0102 -addext authorityKeyIdentifier=none",
    "utf-16 name": full(encoded("pkix")),
    "intermediate after its root": f"{CHAIN}; cat root.pem ca.pem > both; mv both ca.pem",
    "renamed": full(f"{ROOT} -subj /CN=old -days 1 -out old; {OWN_KEY} -out new; cat old new > ca.pem"),
    "name constraints": f"{ROOT} -addext 'nameConstraints=permitted;DNS:.internal,permitted;IP:10.0.0.0/255.0.0.0'",
    "text, key and CRLF": f"{ROOT}; openssl x509 -text -in ca.pem | cat - ca.key | sed 's/$/\r/' > all; mv all ca.pem",
}


@pytest.mark.parametrize("script", USABLE.values(), ids=USABLE)
def test_a_usual_authority_signs_certificates_that_openssl_accepts(tmp_path, script):
    shell(tmp_path, script)
    assert certs(tmp_path) == 0
    files = f"{US}/server.pem ann/client.pem olga/client.pem"
    shell(tmp_path, f"openssl verify -x509_strict -purpose sslclient -CAfile ann/ca.pem {files}")
    credentials = read_tls_dir(parse_config(f"interface=10.0.0.1\ntls_dir={tmp_path / US}", "raft.conf"))
    assert credentials.verified[1].subject.rfc4514_string().startswith(("CN=root", "CN=middle"))
    assert "PRIVATE" not in (tmp_path / "ann" / "ca.pem").read_text()


def test_an_authority_needs_no_extensions(tmp_path):
    request = "openssl req -new -newkey ed25519 -noenc -keyout ca.key -subj /CN=root"
    # From OpenSSL 3.2 on, only `-x509v1` omits all extensions. Earlier releases don't have that option.
    signed = f"{request} | openssl x509 -req -signkey ca.key -out ca.pem"
    shell(tmp_path, f"{request} -x509 -x509v1 -config /dev/null -out ca.pem || {signed}")
    assert certs(tmp_path) == 0
    shell(tmp_path, "openssl verify -CAfile ca.pem ann/client.pem")


@pytest.mark.parametrize("script", [CHAIN, f"{CHAIN}; cat root.pem >> ca.pem"], ids=["without root", "with root"])
def test_a_certificate_of_an_intermediate_authority_works_for_peers_that_have_only_the_root(tmp_path, script):
    shell(tmp_path, script)
    assert certs(tmp_path) == 0
    shell(tmp_path, "openssl verify -CAfile root.pem -untrusted ann/client.pem ann/client.pem")


def test_the_end_of_an_authority_is_printed_if_it_comes_first(tmp_path, capsys):
    shell(tmp_path, f"{ROOT} -days 30; {MIDDLE.format(ROOT)}; cat root.pem >> ca.pem")
    end = x509.load_pem_x509_certificate((tmp_path / "root.pem").read_bytes()).not_valid_after_utc
    assert certs(tmp_path) == 0
    assert f"ann: valid only until {end:%Y-%m-%d %H:%M} UTC, when its authority expires" in capsys.readouterr().out


def test_init_also_prints_the_end_of_an_authority(tmp_path, capsys):
    shell(tmp_path / "certs", f"{ROOT} -days 30")
    end = x509.load_pem_x509_certificate((tmp_path / "certs" / "ca.pem").read_bytes()).not_valid_after_utc
    assert raftctl.main(["init", "--dir", str(tmp_path), "10.0.0.1"]) == 0
    assert capsys.readouterr().out.count(f"valid only until {end:%Y-%m-%d %H:%M} UTC") == 1


def test_a_renewed_authority_is_preferred_to_its_earlier_certificate(tmp_path, capsys):
    renew = f"{OWN_KEY} -subj /CN=middle -CA root.pem -CAkey root.key -days 3000 -out new.pem"
    shell(tmp_path, f"{CHAIN} -days 1; {renew}; cat root.pem new.pem >> ca.pem")
    assert certs(tmp_path) == 0
    assert "ann: valid for 825 days" in capsys.readouterr().out
    renewed = x509.load_pem_x509_certificate((tmp_path / "new.pem").read_bytes())
    credentials = read_tls_dir(parse_config(f"interface=10.0.0.1\ntls_dir={tmp_path / US}", "raft.conf"))
    assert credentials.chain == credentials.verified[1:-1] == (renewed,)


def test_init_recognises_its_servers_although_their_copy_of_the_authority_has_no_text(tmp_path, capsys):
    shell(tmp_path / "certs", USABLE["text, key and CRLF"])
    assert raftctl.main(["init", "--dir", str(tmp_path), "10.0.0.1", "10.0.0.2", "10.0.0.3"]) == 0
    shell(tmp_path, "for file in */raft.conf; do grep -v '^#' $file > bare; mv bare $file; done")
    assert raftctl.main(["init", "--dir", str(tmp_path), "10.0.0.4"]) == 0
    assert "There already is a cluster here" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (f"{ROOT}; openssl pkey -in ca.key -aes256 -passout pass:abcd -out k; mv k ca.key", "ca.key has a password"),
        (f"{ROOT}; {EXPIRE}; mv c ca.pem", "CN=root has expired on"),
        (f"{CHAIN} -addext basicConstraints=CA:FALSE", "belongs to CN=middle, which is no authority"),
        (f"{CHAIN}; cat root.pem >> ca.pem; cp root.key ca.key", "only the lowest authorities in ca.pem are trusted"),
        # Clients such as redis-cli apply the root's constraints.
        full(
            f"{ROOT} -addext 'nameConstraints=excluded;URI:olga'; {MIDDLE.format(ROOT)}; cat root.pem >> ca.pem",
            "for olga has a name that its authority's name",
        ),
        # The server's certificate would work, but isn't written either.
        (f"{ROOT} -addext 'nameConstraints=excluded;URI:olga'", "for olga has a name that its authority's name"),
        full(ROOT.replace("keyCertSign", "digitalSignature"), "CN=root may not sign certificates"),
        full(f"{ROOT} -addext extendedKeyUsage=serverAuth", "CN=root lacks the extended key usage clientAuth"),
        full(f"{ROOT}; openssl x509 -in ca.pem -outform der -out c; mv c ca.pem", "or as PEM if it is a certificate"),
        full(f"{NEW} rsa:1024", "use an RSA (2048 bits or more)"),
        full(f"openssl ecparam -name prime256v1 -param_enc explicit -genkey -out ca.key; {OWN_KEY}", "explicit curve"),
        full(encoded("nombstr"), "name in ca.pem has an unsupported encoding"),
        full(PSS_384, "requires SHA-1"),
        full(f"{ROOT}; {MIDDLE.format(PSS_384)}; cat root.pem >> ca.pem", "use a key without restrictions"),
    ],
    ids=lambda value: "" if "openssl" in value else value[:40],
)
def test_an_unusable_authority_is_refused_with_the_cause_before_anything_is_written(tmp_path, capsys, script, reason):
    shell(tmp_path, script)
    before = sorted(tmp_path.rglob("*"))
    assert certs(tmp_path) == 1
    assert reason in capsys.readouterr().err
    assert sorted(tmp_path.rglob("*")) == before
