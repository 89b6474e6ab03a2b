"""The count of a ledger's seeds."""

from __future__ import annotations

import json

from tests.rig.ledger import Seeds, main, seeds_by_profile


def line(first_seed: int, seeds: int, *failed: int) -> str:
    failed_seeds = dict.fromkeys(failed, "why")
    return json.dumps({"profile": "calm", "first_seed": first_seed, "seeds": seeds, "failed_seeds": failed_seeds})


def test_a_seed_that_ran_twice_counts_once():
    assert seeds_by_profile([line(0, 3), line(2, 2)]) == {"calm": Seeds(passed={0, 1, 2, 3})}


def test_the_last_run_of_a_seed_counts():
    assert seeds_by_profile([line(0, 3, 0, 2), line(0, 2, 1)]) == {"calm": Seeds(passed={0}, failed={1, 2})}


def test_runs_without_named_seeds_are_shown_apart(tmp_path, capsys):
    path = tmp_path / "ledger.jsonl"
    path.write_text("\n".join([json.dumps({"profile": "calm", "seeds": 10, "violations": 1}), line(5, 3, 7)]))
    main(path)
    assert capsys.readouterr().out.splitlines()[1].split() == ["calm", "2", "9", "7"]
