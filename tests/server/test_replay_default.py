"""Which machines get `max_replay_time` without asking for it."""

import pytest

from tests.support.tills import first, plain_hashed
from txraft.config.reading import load_config
from txraft.kv.store.machine import KeyValueMachine
from txraft.server.assembly import max_replay_time, node_settings
from txraft.typed.state_machine import TypedStateMachine


class OwnStore(KeyValueMachine):
    pass


def config_with(tmp_path, text):
    (tmp_path / "raft.conf").write_text(f"servers=127.0.0.1\n{text}\n")
    return load_config(str(tmp_path / "raft.conf"))


@pytest.mark.parametrize(
    ("text", "for_ours", "for_plugins"),
    [
        ("", 3000, None),
        ("snapshot_log_bytes=64MiB\nlog_keep_entries=5", 3000, None),
        ("snapshot_log_bytes=1GiB", None, None),
        ("snapshot_ratio=2", None, None),
        ("log_keep_entries=10001", None, None),
        ("snapshot_ratio=2\nmax_replay_time=5s", 5000, 5000),
        ("max_replay_time=0", 0, 0),
        ("max_replay_time = Off", 0, 0),
    ],
)
def test_the_default_depends_on_the_machine_and_on_other_keys(tmp_path, text, for_ours, for_plugins):
    config = config_with(tmp_path, text)
    machines = KeyValueMachine(), TypedStateMachine(first.Till), plain_hashed.Till(), OwnStore()
    assert [max_replay_time(config, each) for each in machines] == [for_ours] * 2 + [for_plugins] * 2


@pytest.mark.parametrize("text", ["", "log_keep_entries=10000"])
def test_log_keep_entries_holds_once_it_is_set_even_to_its_default(tmp_path, text):
    assert node_settings(config_with(tmp_path, text)).insists_on_kept_entries == bool(text)


@pytest.mark.parametrize("text", ["", "history_age=0", "history_bytes=0"])
def test_either_key_turns_the_history_off(tmp_path, text):
    assert node_settings(config_with(tmp_path, text)).has_history == (not text)
