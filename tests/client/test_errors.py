"""Errors can leave the process of a pool. One that can't be unpickled makes `multiprocessing.Pool` hang."""

import inspect
import pickle

import pytest

from txraft import Machine, command, errors
from txraft.typed.calls.methods import decode_outcome, encode_error

KINDS = [kind for _, kind in inspect.getmembers(errors, inspect.isclass) if issubclass(kind, errors.TxraftError)]


def assert_survives(error):
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy).__name__, str(copy), copy.args) == (type(error).__name__, str(error), error.args)
    assert vars(copy) == vars(error)
    return copy


@pytest.mark.parametrize("kind", KINDS)
def test_an_error_of_txraft_survives_pickle(kind):
    names = [*inspect.signature(kind.__init__).parameters][1:]
    error = kind(*("dropped" if name == "reason" else f"the {name}" for name in names))
    error.add_note("a note")
    assert type(assert_survives(error)) is kind


class Overdrawn(Exception):
    def __init__(self, account, missing):
        super().__init__(f"{account} lacks {missing}")
        self.missing = missing


class SoldOut(Exception):
    def __init__(self, things):
        self.things = things

    def __str__(self):
        return f"no {self.things[0]}"


class Shop(Machine):
    @command
    def buy(self) -> None: ...


@pytest.mark.parametrize("error", [Overdrawn("ann", 3), SoldOut(["nuts"]), KeyError("ann"), OSError(2, "gone")])
def test_an_error_of_a_command_survives_pickle(error):
    with pytest.raises(type(error)) as raised:
        decode_outcome(Shop.buy, encode_error(error))
    assert isinstance(assert_survives(raised.value), type(error))
