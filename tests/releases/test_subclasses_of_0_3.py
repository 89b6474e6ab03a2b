"""A program of 0.3 that derives classes from txraft's parts goes on unedited, whatever its names and versions are."""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
from datetime import timedelta

import pytest

from tests.releases.subclasses import Mails, Office, calls
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, TWISTD, free_ports, run, started, terminate, wait_until
from tests.support.releases import check_out, server_command
from txraft.client import connect
from txraft.errors import UpgradePending, WrongVersion
from txraft.typed.calls.methods import encode_call
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine

pytestmark = [pytest.mark.process, pytest.mark.full]

PROGRAM = ROOT / "tests" / "releases" / "subclasses.py"


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return check_out("0.3", tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def recorded(release, tmp_path_factory):
    """What 0.3 makes of the program's calls: entries with their outcomes, the snapshot, and a raise of the version."""
    directory = tmp_path_factory.mktemp("recorded")
    done = run(["env", f"PYTHONPATH={release}", sys.executable, "-P", str(PROGRAM)], directory)
    assert done.returncode == 0, done.stderr
    return pickle.loads((directory / "recorded").read_bytes())


def apply(replica, entry):
    index, _, elapsed_ms = replica.position
    replica.advance(index + 1, elapsed_ms + 700, elapsed_ms + 700)
    return replica.apply(index + 1, [entry], elapsed_ms + 700)[0]


def restored(snapshot, machine=Office):
    replica = TypedStateMachine(machine)
    replica.restore(snapshot)
    return replica


class LaterMails(Mails):
    version = 3


class Later(Office):
    mails: LaterMails = LaterMails()


class FutureMails(Mails):
    _txraft_revision = Mails._txraft_revision + 1


class Future(Office):
    mails: FutureMails = FutureMails()


def test_the_log_gives_the_same_outcomes_and_the_same_snapshot(recorded):
    replica = TypedStateMachine(Office)
    assert [(entry, apply(replica, entry)) for entry, _ in recorded["log"]] == recorded["log"]
    assert replica.snapshot() == recorded["snapshot"]


def test_the_new_revision_leaves_the_program_its_versions_and_its_names(recorded):
    replica = restored(recorded["snapshot"])
    versions, entry = replica.versions(), replica.upgrade
    assert TypedPlugin(Office).version.endswith(",mails=2,plain=1,schedule=5,schedule.jobs=1,txraft-parts=13")
    apply(replica, entry)
    assert (replica.upgrade, replica.versions(), replica.machine.plain.version) == (None, versions, 1)
    stays = restored(recorded["snapshot"])
    differing = [call for call in calls(encode_call) if apply(replica, call) != apply(stays, call)]
    assert differing == [encode_call(Office.mails.finish_and_claim, (5, 5, "e"), {})], "it gets no last attempt"
    apply(replica, encode_call(Office.doors.acquire, ("new", "a"), {}))
    assert replica.machine.doors.holders("new")[0].since is not None

    # Entries of leaders that hadn't applied it yet.
    state = repr(replica.state())
    for late in (entry, recorded["raise"]):
        replica.apply(replica.position[0], [late], replica.position[1])
        assert (replica.upgrade, replica.versions(), repr(replica.state())) == (None, versions, state)


@pytest.mark.parametrize("at_once", [False, True])
def test_the_program_may_raise_its_version_with_the_revision_or_after_it(recorded, at_once):
    replica = restored(recorded["snapshot"])
    if not at_once:
        apply(replica, replica.upgrade)
    later = restored(replica.snapshot(), Later)
    assert later.machine.mails.version == 2
    apply(later, later.upgrade)
    assert (later.upgrade, later.machine.mails.version, later.machine.mails._txraft_revision) == (None, 3, 13)
    with pytest.raises(WrongVersion, match=r"has version 2 of Office\.mails, but the cluster uses version 3"):
        restored(later.snapshot())


def test_a_server_refuses_the_revision_of_a_later_release():
    with pytest.raises(WrongVersion, match=r"uses Office\.mails as a later release of txraft has it"):
        apply(TypedStateMachine(Office), TypedStateMachine(Future).upgrade)


def test_a_cluster_is_upgraded_after_a_stop_of_all_servers(release, tmp_path):
    def start(number, command):
        return stack.enter_context(started(command, tmp_path / str(number)))

    def raftctl(command, *arguments):
        done = run([*RAFTCTL, command, "--server", f"127.0.0.1:{ports[6]}", *arguments], tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def use(name):
        office.mails.put(name, queue=name, attempts=1)
        for job in office.mails.work(name):
            with job:
                raise OSError("as asked")
            break
        assert office.mails.traced()[-2:] == ["claim", "fail"]
        with office.doors.hold(name):
            assert office.doors.once(name, timedelta(days=1), "a")

    def is_upgraded():
        with contextlib.suppress(UpgradePending):
            return office.plain.listing() == []

    ports = free_ports(9)
    rpcs, clients = (",".join(f"127.0.0.1:{port}" for port in ports[at : at + 3]) for at in (0, 3))
    for number in range(3):
        (directory := tmp_path / str(number)).mkdir()
        os.symlink(PROGRAM, directory / "subclasses.py")
        rpc, client, http = ports[number::3]
        (directory / "raft.conf").write_text(
            f"servers={rpcs}\nrpc_port={rpc}\nclient_port={client}\nhttp_server_port={http}\n"
            "state_machine=subclasses:Office\n"
        )
    with contextlib.ExitStack() as stack:
        servers = [start(number, server_command(release)) for number in range(3)]
        office = stack.enter_context(connect(Office, clients, DEADLINE_S))
        use("before")
        assert not is_upgraded()
        for server in servers:
            terminate(server)
        for number in range(3):
            start(number, [*TWISTD, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"])
        wait_until(is_upgraded, "the upgrade")
        use("after")
        assert "before" in raftctl("jobs") and "as asked" in raftctl("jobs", "failed")
        assert raftctl("lock", "--part", "doors", "--once-per", "1d", "cron", "--", "echo", "ran") == "ran\n"
