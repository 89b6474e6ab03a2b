"""The hash seed of the child processes whose replays must give the same bytes."""

import pytest

from txraft.deploy.source_archive import process


@pytest.mark.parametrize(("own", "childs"), [(None, "1"), ("", "1"), ("random", "1"), ("0", "0"), ("7", "7")])
def test_only_a_number_replaces_the_fixed_seed(monkeypatch, own, childs):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    if own is not None:
        monkeypatch.setenv("PYTHONHASHSEED", own)
    assert process._with_fixed_seed()["PYTHONHASHSEED"] == childs
