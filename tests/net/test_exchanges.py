"""Who may ask and answer the questions of `auto_join`."""

import pytest

from tests.support.memory_links import Caller, Network, Server, hello_frame
from txraft.core.levels import OLDEST_PEER
from txraft.formats.codec import ConnectionRole, decode_hello
from txraft.net.exchanges import distrust

MEMBER, NEW = "127.0.0.1:1", "127.0.0.1:2"


def reply(sender, source, receiver=MEMBER, **fields):
    member = Server(Network(), MEMBER)
    member.transport.exchanges.answer = lambda sender, question: question + b"!"
    caller = Caller(member.network, MEMBER, source)
    caller.say(hello_frame(sender, receiver, cluster_id="", role=ConnectionRole.JOIN, join=b"may I", **fields))
    [hello] = map(decode_hello, caller.frames())
    assert caller.lost and not hello.cluster_id and not member.transport.identities()
    return hello


def test_a_question_over_loopback_is_answered():
    assert reply(NEW, "127.0.0.1").join == b"may I!"


@pytest.mark.parametrize(("sender", "source"), [(NEW, "10.0.0.2"), ("10.0.0.2:1", "127.0.0.1"), ("", "127.0.0.1")])
def test_without_a_certificate_source_and_id_must_be_loopback(sender, source):
    hello = reply(sender, source)
    assert "auto_join" in hello.refusal and not hello.join and not hello.server_id


def test_a_certificate_counts_at_any_address():
    assert distrust("10.0.0.2:1", "10.0.0.3", has_certificate=True) is None


def test_a_question_for_another_server_is_refused():
    assert "write that id" in reply(NEW, "127.0.0.1", receiver="localhost:1").refusal


def test_a_question_from_before_the_previous_release_is_refused():
    hello = reply(NEW, "127.0.0.1", level=OLDEST_PEER - 1)
    assert f"upgrade txraft on '{NEW}'" in hello.refusal and not hello.join


def test_an_answer_from_another_host_needs_a_certificate():
    network, said = Network(), []
    answer = hello_frame(MEMBER, NEW, join=b"welcome")
    Server(network, MEMBER).transport._acceptor._reply = lambda link, hello: answer
    Server(network, NEW).transport.exchanges.ask(MEMBER, MEMBER, b"may I").addCallback(said.append)
    network.run()
    assert "without TLS" in str(said)


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_stop_ends_pending_questions(is_connected):
    network, said, stopped = Network(), [], []
    member, new = Server(network, MEMBER), Server(network, NEW)
    new.transport.exchanges.ask(MEMBER, MEMBER, b"may I").addCallback(said.append)
    if is_connected:
        network.complete(*network.waiting.pop())
    for server in new, member:
        server.transport.stop().addCallback(stopped.append)
    network.run()
    assert [*map(type, said)] == [str] and len(stopped) == 2 and not network.clock.getDelayedCalls()
