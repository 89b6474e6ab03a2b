"""Defaults that don't fit their annotations, as in `per_page: int = None`."""
# ruff: noqa: RUF013

import dataclasses
import json
from collections.abc import Sequence
from typing import Annotated

import msgspec
import pytest

from tests.support.json_calls import run
from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.core.levels import Level
from txraft.errors import ConfigError
from txraft.testing import InMemory
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.calls.narrowing import narrow
from txraft.typed.json.classless import ActiveMethods
from txraft.typed.json.json_calls import call_from_json
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine


def pages_with(annotation=int, default=None, mark=command):
    class Pages(Machine):
        @mark
        def page(self, per_page: annotation = default, *, tags: set[bytes] = None, after: int) -> str:
            return repr((per_page, tags, after))

    return Pages


def upgraded(machine):
    log = Log(machine)
    log.append(log.replica.next_upgrade(Level.V0_6, False))
    return log


@pytest.mark.gate
@pytest.mark.parametrize("mark", [command, query])
@pytest.mark.parametrize("after", [3, 2**70])
@pytest.mark.parametrize(
    ("annotation", "default"),
    [(int, None), (int | None, "all"), (int, float("inf")), (str, ()), (Annotated[int, msgspec.Meta(gt=0)], 0)],
)
def test_each_caller_may_leave_it_out(annotation, default, after, mark):
    machine, expected = pages_with(annotation, default, mark), repr((default, None, after))
    assert InMemory(machine).connect().page(after=after) == expected
    log = upgraded(machine)
    assert json.loads(run(log.replica, "page", {"after": after})) == expected
    call = call_from_json(ActiveMethods(log.replica.active_methods())["page"], {"after": after})
    assert decode_outcome(machine.page, (log.append if mark is command else log.replica.query)(call)) == expected


def test_other_values_are_still_checked_and_converted():
    pages = InMemory(pages_with(int, False)).connect()
    assert pages.page(0, after=1) == "(0, None, 1)"
    assert pages.page(tags=[b"a"], after=1) == "(False, {b'a'}, 1)"
    with pytest.raises(TypeError, match="per_page"):
        pages.page(None, after=1)


def test_a_command_is_refused_in_entries_from_before_release_0_6():
    log = Log(machine := pages_with())
    assert b"Expected `int`" in log.append(encode_call(machine.page, (), {"after": 1}))


def test_a_cluster_of_this_release_accepts_it():
    machine, outcomes = pages_with(), []
    cluster = Cluster(machine=lambda: TypedStateMachine(machine))
    cluster.start()
    cluster.elect()
    cluster.run(0.5)
    cluster.elect().propose(encode_call(machine.page, (), {"after": 1})).addBoth(outcomes.append)
    assert cluster.run_until(lambda: outcomes, 20)
    assert decode_outcome(machine.page, outcomes[0]) == "(None, None, 1)"


def test_a_client_with_the_corrected_type_can_call_the_old_class():
    log, page = upgraded(pages_with()), pages_with(int | None).page
    call = narrow(page, encode_call(page, (), {"after": 1}), log.replica.active_methods())
    assert decode_outcome(page, log.append(call)) == "(None, None, 1)"


def test_a_client_with_an_added_field_can_call_the_old_class_although_decoding_changes_the_default():
    def machine_with(*added):
        mail = dataclasses.make_dataclass("Mail", [("to", str), *added])

        def send(self, mail): ...

        send.__annotations__ = {"mail": mail, "return": None}
        return type("Mails", (Machine,), {"send": command(send), "__module__": __name__}), mail

    new, mail = machine_with(("cc", Sequence[str], ()))
    methods = upgraded(machine_with()[0]).replica.active_methods()
    calls = (encode_call(new.send, (each,), {}) for each in (mail("a"), mail("a", ["b"])))
    assert [bool(narrow(new.send, each, methods)) for each in calls] == [True, False]


def test_the_start_names_a_default_that_cannot_be_sent():
    with pytest.raises(ConfigError, match="page: the default of per_page can't be sent"):
        TypedPlugin(pages_with(int, object()))


def test_the_start_names_such_a_field_of_an_argument():
    @dataclasses.dataclass
    class Filter:
        limit: float = 0
        note: str = None

    [warning] = TypedPlugin(pages_with(Filter)).doubts()
    assert warning.startswith("the default None of Filter.note doesn't fit its type")
