"""The exception of a signal's handler reaches the caller of a blocking client, which works afterwards."""

from __future__ import annotations

import contextlib
import errno
import signal
import socket
import threading
from functools import partial

import pytest

from tests.support.client_bank import Bank
from tests.support.each_client import blocking, of_helpers
from tests.support.socket_server import answer, listening
from txraft.client import Remote, connect
from txraft.typed.calls import methods
from txraft.util.signals import raise_if_from_handler

ERRORS = [
    TimeoutError(),
    TimeoutError(errno.ETIMEDOUT, "late"),
    ConnectionResetError(),
    BlockingIOError(),
    ValueError(),
]


@contextlib.contextmanager
def arriving(error):
    """Let SIGUSR1 raise this error, and expect it."""

    def handler(*_):
        raise error

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(type(error)) as caught:
            yield
        assert caught.value is error
    finally:
        signal.signal(signal.SIGUSR1, before)


def interrupt():
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)


@pytest.mark.parametrize("kind", [blocking, of_helpers])
@pytest.mark.parametrize("error", ERRORS, ids=repr)
def test_it_arrives_while_a_call_waits_for_the_server(kind, error):
    accepted = []

    def handle(connection):
        accepted.append(connection)
        if len(accepted) == 1:
            connection.recv(1)
            interrupt()
        else:
            answer(connection)

    with listening(handle) as address, kind(address, 5) as deposit:
        with arriving(error):
            deposit()
        assert deposit() == 1


@pytest.mark.parametrize("step", ["connect", "send", "recv"])
@pytest.mark.parametrize("error", ERRORS, ids=repr)
def test_it_arrives_during_a_system_call(step, error, monkeypatch):
    real, turns = getattr(socket.socket, step), iter([interrupt])

    def interrupted(self, *args):
        if step == "connect" or threading.current_thread() is threading.main_thread():
            next(turns, int)()
        return real(self, *args)

    with listening(answer) as address, blocking(address, 5) as deposit:
        monkeypatch.setattr(socket.socket, step, interrupted)
        with arriving(error):
            deposit()
        assert deposit() == 1


def test_it_arrives_while_a_part_waits_for_a_limited_time():
    kept = []
    with listening(kept.append) as address, connect(Bank, address) as bank:
        remote = Remote.of(bank)
        assert remote.run(remote.within(0.01)._wait(bool, bank.balance, ("ann",), {}, if_late="late")) == "late"

    def handle(connection):
        kept.append(connection)
        connection.recv(1)
        interrupt()

    with listening(handle) as address, connect(Bank, address) as bank, arriving(TimeoutError()):
        remote = Remote.of(bank)
        remote.run(remote.within(5)._wait(bool, bank.balance, ("ann",), {}, if_late="late"))


@pytest.mark.parametrize("step", ["encode_plain", "decode_plain"])
def test_it_arrives_while_a_call_is_encoded_or_its_result_is_decoded(step, monkeypatch):
    with listening(answer) as address, blocking(address, 5) as deposit:
        deposit()
        owner = methods if step == "encode_plain" else methods.signature_of(Bank.deposit).result
        monkeypatch.setattr(owner, step, lambda *_: interrupt())
        with arriving(TimeoutError()):
            deposit()


def test_it_arrives_while_the_exception_of_a_command_is_decoded(monkeypatch):
    data = methods._ERROR.encode(("ValueError", ["no"], {}))
    assert type(methods._decode_error(Bank.deposit, data)) is ValueError
    monkeypatch.setattr(methods, "_with_text", lambda error: interrupt())
    with arriving(TimeoutError()):
        methods._decode_error(Bank.deposit, data)


class Alarm:
    def ring(self, number, frame):
        raise TimeoutError


@pytest.mark.parametrize("handler", [Alarm().ring, partial(Alarm.ring, None), lambda *args: Alarm().ring(0, None)])
def test_any_callable_is_recognized_as_a_handler(handler):
    before = signal.signal(signal.SIGUSR1, handler)
    with pytest.raises(TimeoutError) as caught:
        interrupt()
    signal.signal(signal.SIGUSR1, before)
    with pytest.raises(TimeoutError):
        raise_if_from_handler(caught.value)


def test_an_ordinary_error_is_left_to_the_client():
    with pytest.raises(TimeoutError) as caught:
        Alarm().ring(0, None)
    raise_if_from_handler(caught.value)
