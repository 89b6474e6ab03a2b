"""`raftctl certs`: which files it writes, and what the certificates say."""

from __future__ import annotations

import datetime
import pathlib
import shutil
import stat

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.verification import PolicyBuilder, Store

from txraft.admin.cli import raftctl
from txraft.net.certificates import operator_in, owner_in, server_id_in

SERVERS = ("10.0.0.1:29922", "[fd00::2]:29922", "db3.example.com:4000")


def certs(directory: pathlib.Path, *arguments: str) -> int:
    return raftctl.main(["certs", "--dir", str(directory), *arguments])


def certificate(path: pathlib.Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def test_each_server_gets_a_certificate_with_its_id(tmp_path):
    assert certs(tmp_path, *SERVERS) == 0
    ca = certificate(tmp_path / "ca.pem")
    for server_id in SERVERS:
        own = tmp_path / server_id
        assert {path.name for path in own.iterdir()} == {"ca.pem", "server.pem", "server.key"}
        assert certificate(own / "ca.pem") == ca
        found = certificate(own / "server.pem")
        found.verify_directly_issued_by(ca)
        assert server_id_in(found) == server_id
        key = load_pem_private_key((own / "server.key").read_bytes(), None)
        assert key.public_key() == found.public_key()


def test_clients_that_check_names_accept_the_certificate(tmp_path):
    assert certs(tmp_path, SERVERS[2]) == 0
    policy = PolicyBuilder().store(Store([certificate(tmp_path / "ca.pem")]))
    verifier = policy.build_server_verifier(x509.DNSName("db3.example.com"))
    verifier.verify(certificate(tmp_path / SERVERS[2] / "server.pem"), [])


def test_a_server_certificate_also_has_the_loopback_names(tmp_path):
    assert certs(tmp_path, SERVERS[0]) == 0
    found = certificate(tmp_path / SERVERS[0] / "server.pem")
    names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    assert [str(name.value) for name in names.value][1:] == ["10.0.0.1", "localhost", "127.0.0.1", "::1"]


def test_a_client_gets_a_certificate_that_no_server_can_use(tmp_path):
    assert certs(tmp_path, "--client", "alice", "--client", "backup-job") == 0
    assert {path.name for path in (tmp_path / "alice").iterdir()} == {"ca.pem", "client.pem", "client.key"}
    found = certificate(tmp_path / "backup-job" / "client.pem")
    assert server_id_in(found) == ""
    usages = found.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert [usage._name for usage in usages] == ["clientAuth"]


def test_a_certificate_says_whether_it_is_of_a_client_an_operator_or_a_server(tmp_path):
    assert certs(tmp_path, SERVERS[0], "--client", "alice", "--operator", "olga") == 0
    found = {
        name: certificate(tmp_path / name / file)
        for name, file in (("alice", "client.pem"), ("olga", "client.pem"), (SERVERS[0], "server.pem"))
    }
    assert [operator_in(each) for each in found.values()] == ["", "olga", ""]
    assert [owner_in(each) for each in found.values()] == [*found]
    assert [server_id_in(each) for each in found.values()] == ["", "", SERVERS[0]]


def test_a_renewed_certificate_gives_the_same_rights(tmp_path, capsys):
    assert certs(tmp_path, "--client", "alice", "--operator", "olga") == 0
    assert certs(tmp_path, "--operator", "alice") == 1
    assert f"{tmp_path / 'alice'} has a client's certificate; use another name" in capsys.readouterr().err
    assert certs(tmp_path, "--client", "olga") == 1
    assert f"{tmp_path / 'olga'} has an operator's certificate" in capsys.readouterr().err
    assert operator_in(certificate(tmp_path / "alice" / "client.pem")) == ""
    assert certs(tmp_path, "--client", "alice", "--operator", "olga") == 0


def test_a_server_keeps_its_certificate_if_the_authority_is_elsewhere(tmp_path, capsys):
    assert certs(tmp_path / "own", SERVERS[0], "--operator", "olga") == 0
    server = tmp_path / "server"
    shutil.copytree(tmp_path / "own" / SERVERS[0], server / SERVERS[0])
    before = certificate(server / SERVERS[0] / "server.pem")
    assert certs(server, SERVERS[0]) == 1
    assert "run this command in the directory of that CA's ca.key" in capsys.readouterr().err
    assert certificate(server / SERVERS[0] / "server.pem") == before
    assert [path.name for path in server.iterdir()] == [SERVERS[0]]


def test_only_the_owner_can_read_the_keys(tmp_path):
    assert certs(tmp_path, SERVERS[0], "--client", "alice") == 0
    keys = sorted(tmp_path.rglob("*.key"))
    assert len(keys) == 3
    assert {stat.S_IMODE(key.stat().st_mode) for key in keys} == {0o600}


def test_only_the_first_run_says_that_the_authority_is_new(tmp_path, capsys):
    assert certs(tmp_path, SERVERS[0]) == 0
    assert f"{tmp_path / 'ca.pem'}: this is a new authority" in capsys.readouterr().out
    assert certs(tmp_path, SERVERS[1]) == 0
    assert "authority" not in capsys.readouterr().out


def test_a_second_run_keeps_the_authority_and_renews(tmp_path):
    assert certs(tmp_path, *SERVERS[:2]) == 0
    ca = (tmp_path / "ca.pem").read_bytes()
    first, other = (certificate(tmp_path / server_id / "server.pem") for server_id in SERVERS[:2])
    assert certs(tmp_path, SERVERS[0], SERVERS[2], "--days", "3") == 0
    assert (tmp_path / "ca.pem").read_bytes() == ca
    renewed = certificate(tmp_path / SERVERS[0] / "server.pem")
    assert renewed != first
    assert renewed.not_valid_after_utc < first.not_valid_after_utc - datetime.timedelta(days=800)
    assert certificate(tmp_path / SERVERS[1] / "server.pem") == other
    assert (tmp_path / SERVERS[2] / "server.key").exists()


@pytest.mark.parametrize("missing", ["ca.pem", "ca.key"])
def test_an_authority_with_one_file_is_not_replaced(tmp_path, capsys, missing):
    assert certs(tmp_path, SERVERS[0]) == 0
    (tmp_path / missing).unlink()
    assert certs(tmp_path, SERVERS[0]) == 1
    assert f"{tmp_path / missing} cannot be read: No such file" in capsys.readouterr().err
    assert not (tmp_path / missing).exists()


def test_a_key_of_another_authority_is_refused(tmp_path, capsys):
    assert certs(tmp_path / "one", SERVERS[0]) == 0
    assert certs(tmp_path / "other", SERVERS[0]) == 0
    (tmp_path / "one" / "ca.key").write_bytes((tmp_path / "other" / "ca.key").read_bytes())
    assert certs(tmp_path / "one", SERVERS[0]) == 1
    assert "ca.key doesn't belong to ca.pem" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ([], "name the servers by their ids"),
        (["10.0.0.1"], "has no port"),
        (["--client", "../alice"], "'../alice' is not a name"),
        (["--days", "0", "10.0.0.1:1"], "'0' is not a number of days from 1 to 3650"),
        (["--client", "ann", "--operator", "ann"], "ann can't be a client and an operator"),
    ],
)
def test_wrong_arguments_are_refused_before_anything_is_written(tmp_path, capsys, arguments, problem):
    try:
        status = certs(tmp_path / "certs", *arguments)
    except SystemExit as end:
        status = end.code
    assert status == 2
    assert problem in capsys.readouterr().err
    assert not (tmp_path / "certs").exists()
