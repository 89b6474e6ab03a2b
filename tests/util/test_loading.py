"""A pause of the garbage collector leaves it as the program has set it."""

import gc

import pytest

from txraft.util.loading import keep_until_exit, release, without_collections

pytestmark = pytest.mark.gate


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_collector_is_as_before_even_after_a_failed_import(is_enabled, request):
    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    (gc.enable if is_enabled else gc.disable)()
    with pytest.raises(ImportError), without_collections():
        assert not gc.isenabled()
        raise ImportError
    assert gc.isenabled() == is_enabled


@pytest.mark.parametrize("is_frozen", [True, False])
def test_only_what_the_program_has_frozen_is_frozen_afterwards(is_frozen, request):
    request.addfinalizer(gc.unfreeze)
    kept = []
    (gc.freeze if is_frozen else gc.unfreeze)()
    with without_collections():
        pass
    assert any(each is kept for each in gc.get_objects()) != is_frozen


@pytest.mark.parametrize("is_frozen", [True, False])
def test_a_release_keeps_what_the_program_has_frozen_meanwhile(is_frozen, request):
    request.addfinalizer(gc.unfreeze)
    early = []
    count = keep_until_exit()
    kept = [[] for _ in range(1000)]
    if is_frozen:
        gc.freeze()
    release(count)
    assert sum(each is early or each is kept for each in gc.get_objects()) == (0 if is_frozen else 2)
