"""The requests of the admin API: which values match, and the messages for those that don't."""

import pytest

from txraft.admin.http import schema
from txraft.admin.http.endpoints import checked
from txraft.admin.problems import BadRequest


@pytest.mark.parametrize(
    ("value", "fields", "problem"),
    [
        (1, schema.Fields, "the body: expected an object, not 1"),
        ({"x" * 50: 1}, schema.Fields, "x" * 40 + ": unknown field; expected an empty object"),
        ({" - at `$.x`": 1}, schema.Backup, " - at `$.x`: unknown field; expected at_least, prepared"),
        ({"name": "a"}, schema.AddUser, "password: this field is required"),
        ({"name": "a", "prefix": None}, schema.ChangeUser, "prefix: expected a string, not null"),
        ({"server": "x" * 301}, schema.Transfer, "server: expected 1 to 300 characters, not 301"),
        ({"server": {}}, schema.Transfer, "server: expected a string, not an object"),
        ({"at_least": "x" * 90}, schema.Backup, f"at_least: expected an integer, not '{'x' * 80}...'"),
        ({"at_least": True}, schema.Backup, "at_least: expected an integer, not true"),
        ({"at_least": 1.0}, schema.Backup, "at_least: expected an integer, not 1.0"),
        ({"at_least": -1}, schema.Backup, "at_least: expected at least 0, not -1"),
        ({"add": ["a"] * 101}, schema.DryRun, "add: expected at most 100 items, not 101"),
        ({"add": ["a", ""]}, schema.DryRun, "add[1]: expected 1 to 300 characters, not 0"),
        ({"move": {"a": "b", "c": []}}, schema.DryRun, "move.c: expected a string, not an array"),
    ],
)
def test_a_message_names_the_path_and_the_value(value, fields, problem):
    with pytest.raises(BadRequest) as raised:
        checked(value, fields)
    assert str(raised.value) == problem


@pytest.mark.parametrize(
    ("value", "fields", "added"),
    [
        ({"servers": ["a"]}, schema.Add, {"learner": False}),
        ({"name": "a", "may_write": False}, schema.ChangeUser, {}),
        ({"at_least": 10**30}, schema.Backup, {}),
    ],
)
def test_an_absent_field_gets_its_default_or_stays_absent(value, fields, added):
    assert checked(value, fields) == value | added
