"""Which of a plugin's keys count as its code, and when two values are the same."""

import pytest

from tests.support.tills import plain, plain_capped
from txraft.config.embedded import as_overrides
from txraft.config.plugins import counted_values, counted_variables
from txraft.frontend import Plugin
from txraft.frontend.options import INTERFACE, MILLISECONDS, PORT, TEXT, YES_NO, Key, Kind, whole
from txraft.user_code.dependencies import with_keys
from txraft.user_code.fingerprint import code_of


class Undeclared(Plugin):
    name = "till"


class Declared(Undeclared):
    keys = {
        "till_limit": Key(whole(0, 9999), "5000", ""),
        "till_wait": Key(MILLISECONDS, None, ""),
        "till_strict": Key(YES_NO, None, ""),
        "till_name": Key(TEXT, None, ""),
        "till_object": Key(Kind("An object", lambda text: object()), None, ""),
        "till_unfit": Key(whole(1, 2), "none", ""),
        "till_admin": Key(PORT, "8901", ""),
        "till_admin_on": Key(INTERFACE, None, ""),
    }


def values(plugin=Declared, **options):
    return counted_values(plugin(), {f"till_{name}": text for name, text in options.items()})


def test_where_a_server_listens_never_counts():
    assert values(Undeclared, port="1", interface="::1", limit="010") == {"till_limit": "010"}
    assert values(admin="2", admin_on="::1") == {}


def test_a_default_is_a_part_of_the_source():
    assert values() == values(limit="5_000") == {}


@pytest.mark.parametrize(
    ("name", "text", "same", "other"),
    [
        ("limit", "10", "010", "100"),
        ("wait", "1s", "1000ms", "1ms"),
        ("strict", "yes", "ON", "no"),
        ("name", "a", '"a" ; first', "A"),
        ("object", "a", "a", "b"),
        ("unfit", "1", "01", "2"),
    ],
)
def test_a_declared_key_counts_by_its_meaning(name, text, same, other):
    assert values(**{name: text}) == values(**{name: same}) != values(**{name: other})


def test_a_variable_counts_by_its_value_also_in_a_default(monkeypatch):
    class Defaulting(Undeclared):
        keys = {"till_limit": Key(whole(0, 9999), "${LIMIT:-5000}", "")}

    monkeypatch.delenv("LIMIT", raising=False)
    assert (values(Defaulting), counted_variables(Defaulting(), {})) == ({"till_limit": "5000"}, {"LIMIT": None})
    monkeypatch.setenv("LIMIT", "7")
    assert (values(Defaulting), counted_variables(Defaulting(), {})) == ({"till_limit": "7"}, {"LIMIT": "7"})
    assert counted_variables(Undeclared(), {"till_limit": "$LIMIT"}) == {}


def test_a_programs_set_has_the_same_text_in_each_process():
    assert as_overrides({"till_ids": {8, 1}}) == as_overrides({"till_ids": {1, 8}}) == ["till_ids={1, 8}"]


@pytest.mark.parametrize("name", ["till_token", "till_token.py"])
def test_the_hash_of_a_value_depends_on_the_source(name):
    one, other = (with_keys(code_of(each.Till), {name: "hunter2"}).keys for each in (plain, plain_capped))
    assert one != other


def test_two_servers_in_one_process_have_their_own_keys():
    code = code_of(plain.Till)
    one, other = (with_keys(code, {"till_node": name}) for name in "ab")
    assert code.keys is None and all(a.keys != b.keys for a, b in zip(one.forms, other.forms, strict=True))
