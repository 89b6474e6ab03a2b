"""A timed snapshot with a marker costs no regular one its place, whatever crashes."""

import contextlib
import itertools
from types import SimpleNamespace

import pytest

from tests.support.snapshot_cases import CHUNKS, Server, encoded, meta
from txraft.core.snapshot import Extra
from txraft.errors import StorageError
from txraft.testing.world.disk import Halted


def extra(index):
    return meta(index, extra=Extra(index - 1, 100 * index))


def kept(server):
    return [(each.meta.last_index, each.meta.extra) for each in server.store.kept()]


@pytest.mark.parametrize("keep", [1, 2])
def test_it_does_not_count_and_any_newer_snapshot_replaces_it(keep):
    server = Server(keep=keep)
    for each in meta(1), meta(2), extra(3), extra(4):
        server.take(each)
    server.start()
    assert kept(server) == [(4, Extra(3, 400)), (2, None), (1, None)][: keep + 1]
    server.receive(*encoded(extra(6)))
    server.take(extra(5))
    assert kept(server) == [(6, None), (2, None)][:keep]
    assert len(server.disk.file_names()) == keep


@pytest.mark.gate
@pytest.mark.parametrize(("keep", "seed"), [("none", 0), ("all", 0), *(("some", seed) for seed in range(6))])
def test_a_crash_at_each_step_between_writing_and_adopting(keep, seed):
    regular = [(2, None), (1, None)]
    stages = [regular, [(3, Extra(2, 300)), *regular], [(4, Extra(3, 400)), *regular], [(5, None), (2, None)]]
    for point in itertools.count(1):
        server, done = Server(seed), 0
        server.take(meta(1))
        server.take(meta(2))
        server.disk.halt_at(point)
        with contextlib.suppress(Halted):
            for each in extra(3), extra(4), meta(5):
                server.store.begin(each).write_here([], CHUNKS, lambda: None)
                server.wait(server.store.begin(each).adopt())
                done += 1
        server.crash(keep)
        newest = server.start()
        assert kept(server) in stages[done : done + 2], point
        assert server.chunks(newest) == CHUNKS
        assert len(server.disk.file_names()) == len(kept(server)) + bool(newest.meta.extra), point
        if done == 3:
            break


@pytest.mark.parametrize(("keep", "seed"), [("none", 0), ("all", 0), *(("some", seed) for seed in range(6))])
def test_a_crash_at_each_step_of_making_it_a_regular_one(keep, seed):
    stages = [[(2, Extra(1, 200)), (1, None)], [(2, None)]]
    for point in itertools.count(1):
        server, done = Server(seed, keep=1), 0
        server.take(meta(1))
        server.take(extra(2))
        server.disk.halt_at(point)
        with contextlib.suppress(Halted):
            server.wait(server.store.promote_extra())
            done = 1
        server.crash(keep)
        assert server.chunks(server.start()) == CHUNKS
        assert kept(server) in stages[done:], point
        if done:
            break


def test_it_leaves_the_room_that_the_next_regular_one_needs():
    server = Server()
    size = server.take(meta(1)).size
    server.disk.fill(but_for=2 * size)
    with pytest.raises(StorageError, match="a timed snapshot needs"):
        server.take(extra(2))
    server.take(meta(3))
    assert server.indexes() == [3, 1]


def test_none_replaces_the_one_that_a_backup_may_have_planned_with():
    server = Server()
    server.take(extra(1))
    server.store._directory._history = SimpleNamespace(is_held=True, keep=lambda path: False)
    with pytest.raises(StorageError, match="backup --before"):
        server.take(extra(2))
    assert server.indexes() == [1]
