"""A purge leaves no byte of the past, and loses no entry. `test_crash_states` has each crash in one."""

import contextlib
import errno

import pytest

from tests.support.storage_cases import LOG, SNAPSHOTS, run
from tests.support.storage_steps import SnapshotServer, big, log_with_replaced_entries, purge_up_to, receive_a_part
from txraft.core.messages import HardState
from txraft.errors import NoSpace, StorageError

SECRET = b"ann@example.com"


def contents(server):
    return {path: server.disk.read_file(path) for path in server.disk.file_names()}


def files_with(server, text):
    return [path for path, data in contents(server).items() if text in data]


def with_secrets(count):
    server = SnapshotServer()
    server.open()
    server.write(HardState(1, "s1"))
    for index in range(1, count + 1):
        server.write(None, run(index, [SECRET * 6]))
    return server


@pytest.mark.parametrize("count", range(2, 22))
def test_nothing_from_before_the_cut_is_left_wherever_the_log_ends(count):
    server = with_secrets(count)
    server.take(count - 1)
    server.compact(count)
    purge_up_to(count)(server)
    for _ in range(2):
        assert files_with(server, SECRET) == files_with(server, b"state at %d" % (count - 1)) == []
        server.crash("none")
    assert server.look() == server.acknowledged


def test_an_idle_server_keeps_no_old_segment_for_reuse_and_goes_on():
    server = with_secrets(5)
    server.cut()
    server.take(5)
    server.purge()
    assert files_with(server, SECRET) == []
    server.open_again()
    server.fill(6, 12)
    server.crash("none")
    assert server.look() == server.acknowledged


@pytest.mark.parametrize("is_cut_first", [False, True])
@pytest.mark.parametrize("later", [0, 1, 9])
def test_entries_that_a_new_leader_has_replaced_go_too(is_cut_first, later):
    server = with_secrets(30)
    if is_cut_first:
        server.cut()
    server.write(HardState(2), run(4, "xy", term=2))
    if not is_cut_first:
        server.cut()
    for each in big(6, later, term=2):
        server.write(None, each)
    server.take(4)
    server.purge()
    assert files_with(server, SECRET) == []
    server.write(None, *big(6 + later, 1, term=2))
    server.crash("none")
    assert server.look() == server.acknowledged
    assert len(server.acknowledged[2]) == later + 2


def test_partial_and_damaged_snapshots_go_and_those_of_a_rebuild_are_named():
    server = with_secrets(3)
    receive_a_part(server, 20, 1)
    server.do(server.acknowledged, lambda: server.store.snapshots.set_aside("before-rebuild-9", 0))
    server.cut()
    server.take(3)
    server.disk.write_file(f"{SNAPSHOTS}/{1:020d}-{1:020d}.snapshot", SECRET)
    named = []
    server.do(
        server.acknowledged, lambda: server.store.purge(server.store.snapshots.kept()[0]).addCallback(named.extend)
    )
    assert named == [f"{SNAPSHOTS}/before-rebuild-9"]
    assert server.disk.list_directory(SNAPSHOTS) == [f"{3:020d}-{1:020d}.snapshot", "before-rebuild-9"]


@pytest.mark.parametrize("is_gone", [False, True])
def test_nothing_is_deleted_if_the_new_snapshot_is_damaged_or_gone(is_gone):
    server = with_secrets(12)
    server.take(4)
    server.cut()
    server.take(12)
    path = f"{SNAPSHOTS}/{12:020d}-{1:020d}.snapshot"
    if is_gone:
        server.disk.remove_file(path)
    else:
        server.disk.write_file(path, server.disk.read_file(path).replace(b"state at", b"State at"))
    before = contents(server)
    with pytest.raises(StorageError, match=path):
        server.purge()
    assert contents(server) == before


def test_a_full_disk_refuses_the_cut_and_the_log_goes_on():
    server = with_secrets(3)
    server.disk.fail("pwrite", error=errno.ENOSPC, under=LOG)
    with pytest.raises(NoSpace):
        server.cut()
    server.write(None, run(4, "x"))
    purge_up_to(4)(server)
    assert files_with(server, SECRET) == []


def prepared():
    server = SnapshotServer()
    log_with_replaced_entries(server)
    return server


@pytest.mark.gate
@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_a_failed_call_leaves_the_old_state_or_the_new(error):
    probe = prepared()
    before = probe.disk.calls.copy()
    purge_up_to(8, term=2)(probe)
    for call, count in sorted((probe.disk.calls - before).items()):
        for number in range(1, count + 1):
            server = prepared()
            server.disk.fail(call, number, error)
            with contextlib.suppress(StorageError):
                purge_up_to(8, term=2)(server)
            server.crash()
            assert server.look() in (server.acknowledged, server.attempted), (call, number)
