"""The exception of a signal's handler reaches the caller of a blocking client, which works afterwards."""

from __future__ import annotations

import contextlib
import datetime
import errno
import signal
import socket
import threading
from functools import partial
from unittest.mock import Mock

import pytest

from tests.support.client_bank import Bank
from tests.support.each_client import blocking, of_helpers
from tests.support.name_server import NameServer
from tests.support.socket_server import answer, listening
from txraft import Machine, command
from txraft.client import Remote, connect
from txraft.typed.calls import methods
from txraft.typed.calls.round_trip import require_equal
from txraft.typed.values.encoding import Codec
from txraft.util.signals import result_or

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

    def handler(number, frame):
        del number, frame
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


@pytest.mark.gate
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
    interrupt_once(monkeypatch, methods, "_with_text")
    with arriving(TimeoutError()):
        methods._decode_error(Bank.deposit, data)


class Alarm:
    def __call__(self, number, frame):
        del number, frame
        raise TimeoutError


def rebinding(*args):
    args = args[:1]
    raise TimeoutError


def replacing(number, frame):
    del frame
    signal.signal(number, signal.SIG_IGN)
    raise TimeoutError


def failing_in_a_system_call(number, frame):
    del number, frame
    socket.close(-1)


@pytest.mark.parametrize(
    ("handler", "raised"),
    [
        (Alarm(), TimeoutError),
        (Alarm().__call__, TimeoutError),
        (partial(Alarm.__call__, None), TimeoutError),
        (rebinding, TimeoutError),
        (replacing, TimeoutError),
        (failing_in_a_system_call, OSError),
        (signal.default_int_handler, KeyboardInterrupt),
    ],
)
def test_it_arrives_from_any_kind_of_handler(handler, raised, monkeypatch):
    with listening(answer) as address, blocking(address, 5) as deposit:
        deposit()
        interrupt_once(monkeypatch, socket.socket, "send")
        before = signal.signal(signal.SIGUSR1, handler)
        try:
            with pytest.raises(raised):
                deposit()
        finally:
            signal.signal(signal.SIGUSR1, before)


def interrupt_once(monkeypatch, owner, name):
    """Send the signal in the main thread's next call of a method."""
    real = getattr(owner, name)
    turns = iter([interrupt])

    def patched(self, *args):
        if threading.current_thread() is threading.main_thread():
            next(turns, int)()
        return real(self, *args)

    monkeypatch.setattr(owner, name, patched)


def test_it_arrives_while_the_caller_itself_tries_the_addresses_of_a_name(monkeypatch):
    NameServer(monkeypatch).names["bank.test"] = ["127.0.0.1", "::ffff:127.0.0.1"]
    monkeypatch.setattr("txraft.client.blocking_connection.is_partly_gevent", lambda: True)
    interrupt_once(monkeypatch, socket.socket, "connect")
    with listening(answer) as address, blocking(address.replace("127.0.0.1", "bank.test"), 5) as deposit:
        with arriving(ConnectionResetError()):
            deposit()
        assert deposit() == 1


@pytest.mark.parametrize(
    ("owner", "name", "error"),
    [
        (socket.socket, "connect", ConnectionRefusedError()),
        (socket.socket, "send", BrokenPipeError()),
        (socket.socket, "send", BlockingIOError()),
        (socket.socket, "recv", ConnectionResetError()),
        (socket.socket, "recv", BlockingIOError()),
        (threading.Thread, "start", RuntimeError()),
    ],
)
def test_the_error_of_a_patched_method_is_left_to_the_client(owner, name, error, monkeypatch):
    real = getattr(owner, name)
    errors = [error]

    def patched(self, *args):
        if errors and threading.current_thread() is threading.main_thread():
            raise errors.pop()
        return real(self, *args)

    monkeypatch.setattr("txraft.client.blocking_connection.is_partly_gevent", lambda: name == "connect")
    with listening(answer) as address, blocking(address, 5) as deposit:
        monkeypatch.setattr(owner, name, patched)
        assert deposit() == 1
    assert errors == []


def write_to_a_closed_socket():
    ours, theirs = socket.socketpair()
    theirs.close()
    with ours:
        ours.sendall(b"!")


@pytest.mark.parametrize(
    "fail",
    [Mock(side_effect=ConnectionResetError), write_to_a_closed_socket],
    ids=["by a mock", "by the system, in a helper"],
)
def test_the_error_of_a_decorated_method_is_left_to_the_client(fail, monkeypatch):
    real, turns = socket.socket.send, iter([fail])

    def decorated(*args):
        if threading.current_thread() is threading.main_thread():
            next(turns, int)()
        return real(*args)

    with listening(answer) as address, blocking(address, 5) as deposit:
        monkeypatch.setattr(socket.socket, "send", decorated)
        assert deposit() == 1
    assert [*turns] == []


def test_an_arguments_own_error_names_the_method():
    class Broken(datetime.tzinfo):
        def utcoffset(self, _):
            raise ValueError("no such zone")

    class Diary(Machine):
        @command
        def note(self, at: datetime.datetime) -> None:
            pass

    with pytest.raises(TypeError, match=r"note: .*no such zone"):
        methods.encode_call(Diary.note, (datetime.datetime(2026, 1, 1, tzinfo=Broken()),), {})


def step_with(*outcomes):
    return Mock(side_effect=outcomes)


def test_a_step_that_fails_again_has_the_default_result():
    assert result_or("default", step_with("result")) == "result"
    assert result_or("default", step_with(KeyError, KeyError)) == "default"


@pytest.mark.parametrize(
    "outcomes", [(TimeoutError, "result"), (TimeoutError, KeyError, KeyError), (KeyError, TimeoutError, KeyError)]
)
def test_an_exception_that_a_step_doesnt_repeat_arrives(outcomes):
    with pytest.raises(TimeoutError):
        result_or("default", step_with(*outcomes))


def test_a_value_error_isnt_blamed_on_the_arguments(monkeypatch):
    interrupt_once(monkeypatch, Codec, "encode_exactly")
    with arriving(ValueError()):
        methods.encode_call(Bank.deposit, ("ann", 1 << 70), {})


@pytest.mark.parametrize(
    ("name", "check"),
    [("__eq__", lambda value: require_equal("job", value, value)), ("__str__", methods._with_text)],
)
def test_it_arrives_while_a_method_of_the_program_runs(name, check, monkeypatch):
    class Own(Exception):
        pass

    interrupt_once(monkeypatch, Own, name)
    with arriving(TimeoutError()):
        check(Own())
