"""The digest of the key-value store."""

from __future__ import annotations

from txraft.kv.store import digest as module
from txraft.kv.store.entries import Op, pack_fields, pack_set, pack_set_expiring
from txraft.kv.store.machine import KeyValueMachine


def machine_after(*commands):
    machine = KeyValueMachine()
    packed = [each if isinstance(each, bytes) else pack_fields(Op.CALL, each.encode().split()) for each in commands]
    machine.apply(1, [machine.upgrade, *packed], 0)
    return machine


def digest(machine):
    return machine.digest(lambda count: None)


FILLING = [pack_set(b"a", b"1"), pack_set_expiring(b"b", b"1", 9), "hset h x 1 y 2", "sadd s x y", "zadd z 1 x 2 y"]


def test_neither_the_order_of_writes_nor_a_restore_changes_the_digest():
    machine, restored = machine_after(*FILLING), KeyValueMachine()
    restored.restore(machine.snapshot())
    backwards = machine_after("zadd z 2 y 1 x", "sadd s y x", "hset h y 2 x 1", *FILLING[1::-1])
    assert len(machine) == len(FILLING)
    assert digest(machine) == digest(restored) == digest(backwards)


def test_each_change_that_a_client_can_see_changes_its_part():
    before = digest(machine_after(*FILLING))
    changes = {
        "keys and values": [pack_set(b"a", b"2"), pack_set(b"c", b""), "hset h x 2", "sadd s z", "zadd z 1.5 x"],
        "expiry times": [pack_set_expiring(b"b", b"1", 8), "persist b"],
    }
    for part, commands in changes.items():
        for command in commands:
            after = digest(machine_after(*FILLING, command))
            assert [name for name in after if after[name] != before[name]] == [part], command


def test_long_values_count_as_much_work():
    counts = []
    machine_after(pack_set(b"a", bytes(1 << 20))).digest(counts.append)
    assert sum(counts) > 1000


def test_many_keys_are_sorted_in_steps_that_show_progress(monkeypatch):
    numbers = [str(number * 7 % 300) for number in range(300)]
    pairs = " ".join(f"{number} {number}" for number in numbers)
    keys = [pack_set_expiring(number.encode(), b"", 9) for number in numbers]
    machine = machine_after(*keys, f"hset h {pairs}", f"zadd z {pairs}", f"sadd s {pairs}")
    expected, silences = digest(machine), [0]

    def counted(items):
        result = sorted(items)
        silences[-1] += len(result)
        return result

    monkeypatch.setattr(module, "_RUN", 50)
    monkeypatch.setattr(module, "sorted", counted, raising=False)
    assert machine.digest(lambda count: silences.append(0)) == expected
    assert max(silences) == 50
