"""Code of the user that a server runs in place of a client may raise what isn't an `Exception`."""

import asyncio

import pytest

from txraft import Machine, before_sending, command
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_calls import WrongArguments, call_from_json
from txraft.typed.state_machine import TypedStateMachine


@pytest.mark.parametrize("kind", [SystemExit, asyncio.CancelledError])
def test_whatever_a_check_raises_refuses_the_call(kind):
    def check(account):
        raise kind("no such account")

    class Bank(Machine):
        @command
        @before_sending(check)
        def close(self, account: str) -> None: ...

    method = describe_machine(TypedStateMachine(Bank)).method("close")
    with pytest.raises(WrongArguments, match=f"^{kind.__name__}: no such account$"):
        call_from_json(method, {"account": "ann"})
