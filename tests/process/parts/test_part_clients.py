"""The methods and helpers of parts, with each kind of client, and servers inside of the test's process."""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import pickle
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from twisted.internet.defer import Deferred

import txraft
from tests.support.parts import Full, Mail, Queue, Shop
from tests.support.processes import free_ports
from txraft.client import AsyncClient, DeferredClient, Remote, connect, watch
from txraft.errors import NotAllowed, Unavailable
from txraft.server.embedded.embedding import LoopReactor, RaftService
from txraft.sessions.passwords import PasswordHash
from txraft.sessions.users import User, UserChange

pytestmark = [pytest.mark.process, pytest.mark.full]


def settings(directory: pathlib.Path, count: int = 1) -> list[dict[str, Any]]:
    ports = free_ports(2 * count)
    common = {"servers": ",".join(f"127.0.0.1:{port}" for port in ports[:count]), "http_server_port": None}
    return [
        {"rpc_port": rpc, "client_port": port, "data_dir": str(directory / str(rpc)), **common}
        for rpc, port in zip(ports[:count], ports[count:], strict=True)
    ]


@contextlib.asynccontextmanager
async def served(directory: pathlib.Path, machine: Any = Shop) -> AsyncIterator[tuple[Any, str]]:
    [own] = settings(directory)
    async with txraft.serve(machine, **own) as server:
        yield server, f"127.0.0.1:{own['client_port']}"


def beside_a_server(directory: pathlib.Path, program: Callable[[str], None], machine: Any = Shop) -> None:
    async def main() -> None:
        async with served(directory, machine) as (_, address):
            await asyncio.to_thread(program, address)

    asyncio.run(main())


def test_a_blocking_client_calls_watches_and_uses_helpers(tmp_path: pathlib.Path) -> None:
    def program(address: str) -> None:
        with connect(Shop, address) as shop:
            assert [shop.mails.put(Mail("ann")), shop.order("tea"), shop.alarms.rung.put("x")] == [1, 1, 1]
            assert next(watch(shop.mails.size)) == 2
            shop.order("jam")
            with pytest.raises(Full):
                shop.order("more")
            remote = shop.mails.remote()
            assert remote.run(shop.mails.next()) == Mail("ann")
            with pytest.raises(TimeoutError):
                remote.run(shop.notes.next(0.05))
            with pickle.loads(pickle.dumps(shop.mails)) as mails:
                assert mails.size() == 2
            for name, why in (("plan", "is only for the leader"), ("due", "is neither a @command nor a @query")):
                with pytest.raises(AttributeError, match=f"Shop.alarms.{name} {why}"):
                    getattr(shop.alarms, name)
        assert remote.is_closed
        with pytest.raises(Unavailable, match="closed"):
            remote.run(remote.call(shop.mails.size))
        assert remote.run(remote.twin().call(shop.mails.size)) == 2, "a blocking client outlives its client"

    beside_a_server(tmp_path, program)


def test_a_generic_machine_is_served_and_called_as_the_root(tmp_path: pathlib.Path) -> None:
    async def call(address: str) -> None:
        async with AsyncClient(Queue[Mail], address) as client:
            await client.call(Queue.put, Mail("bob"))
            assert await client.part(Queue).next() == Mail("bob")

    def program(address: str) -> None:
        with connect(Queue[Mail], address) as mails:
            mails.put(Mail("ann"))
            assert mails.remote().run(mails.next()) == Mail("ann")
        asyncio.run(call(address))

    beside_a_server(tmp_path, program, Queue[Mail])


def test_another_thread_ends_the_wait_of_a_blocking_client_whose_session_is_used_again(
    tmp_path: pathlib.Path,
) -> None:
    def program(address: str) -> None:
        with connect(Shop, address) as shop:
            for size in (1, 2, 3):
                blocking = shop.notes.remote().twin()
                assert blocking.run(blocking.call(shop.notes.put, "a")) == size

                def close_soon(_: int, blocking: Remote = blocking) -> bool:
                    threading.Timer(0.02, blocking.close).start()
                    return False

                with pytest.raises(Unavailable, match="closed"):
                    blocking.run(blocking.wait(close_soon, shop.notes.size))
                with pytest.raises(Unavailable, match="closed"):
                    blocking.run(blocking.sleep(3600))

    async def main() -> None:
        async with served(tmp_path) as (server, address):
            await asyncio.to_thread(program, address)
            assert server.node.status().sessions == 1

    asyncio.run(main())


async def use(client: Any, run: Callable[[Any], Awaitable[Any]]) -> None:
    """:param run: runs a coroutine or a Deferred as the client's framework does."""

    async def first(results: Any) -> Any:
        return await anext(results)

    mails = client.part(Shop.mails)
    waiting = asyncio.ensure_future(run(mails.next()))
    with pytest.raises(TimeoutError):
        await run(client.part(Shop.alarms.rung).next(0.05))
    assert await run(client.call(Shop.order, "tea")) >= 1
    assert await waiting == Mail("tea")
    assert await run(client.call(Shop.mails.put, Mail("ann"))) == 1
    assert await run(first(client.watch(Shop.mails.size))) == 1
    remote = mails.remote()
    await run(remote.sleep(0.001))
    blocking = remote.twin()
    assert (await asyncio.to_thread(blocking.run, blocking.call(mails.take))).payload == Mail("ann")
    with pytest.raises(RuntimeError, match="use `await`"):
        remote.run(mails.next())
    with pytest.raises(TypeError, match=r"use `await client.call\(Shop.mails.size"):
        mails.size()
    with pytest.raises(TypeError, match=r"isn't a part of Shop; .* such as Shop.mails"):
        client.part("mails")
    with pytest.raises(TypeError, match="isn't a command or query of Shop"):
        await run(client.call(Queue.size))


async def with_asyncio(work: Any) -> Any:
    return await work


async def with_twisted(work: Any) -> Any:
    deferred = work if isinstance(work, Deferred) else Deferred.fromCoroutine(work)
    return await deferred.asFuture(asyncio.get_running_loop())


def test_clients_and_servers_for_asyncio_and_twisted_call_watch_and_use_helpers(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        reactor = LoopReactor(asyncio.get_running_loop())
        async with served(tmp_path) as (server, address), AsyncClient(Shop, address) as client:
            deferred_client = DeferredClient(reactor, Shop, address)
            await use(server, with_asyncio)
            await use(client, with_asyncio)
            await use(deferred_client, with_twisted)
            deferred_client.close()
            remotes = [each.part(Shop.mails).remote() for each in (server, client, deferred_client)]
            assert [(each.is_asyncio, each.is_closed) for each in remotes] == [
                (True, False),
                (True, False),
                (False, True),
            ]
        service = RaftService(Shop, reactor=reactor, **settings(tmp_path)[0])
        service.startService()
        await use(service, with_twisted)
        await with_twisted(service.stopService())
        await reactor.close()

    asyncio.run(main())


def test_a_reader_can_query_a_part_and_not_change_it(tmp_path: pathlib.Path) -> None:
    def program(address: str) -> None:
        with connect(Shop, address, user="ann", password="a long password") as shop:
            blocking = shop.notes.remote().twin()
            assert shop.notes.size() == blocking.run(blocking.call(shop.notes.size)) == 0
            with pytest.raises(NotAllowed, match="may only read"):
                shop.notes.put("a")
            with pytest.raises(NotAllowed, match="may only read"):
                blocking.run(blocking.call(shop.notes.take))

    async def main() -> None:
        async with served(tmp_path) as (server, address):
            await server.call(Shop.notes.size)
            password = str(PasswordHash.of(b"a long password", cost=2))
            for user in (User("admin", password), User("ann", password, may_write=False)):
                await with_twisted(server.node.logins.change(UserChange.adding(user)))
            await asyncio.to_thread(program, address)

    asyncio.run(main())


def test_a_blocking_client_reaches_the_cluster_while_its_embedded_server_is_blocked(tmp_path: pathlib.Path) -> None:
    own, *others = settings(tmp_path, 3)
    is_over = threading.Event()

    async def serve_others() -> None:
        async with txraft.serve(Shop, **others[0]), txraft.serve(Shop, **others[1]):
            await asyncio.to_thread(is_over.wait)

    async def main() -> None:
        async with txraft.serve(Shop, **own) as server:
            notes = server.part(Shop.notes)
            await notes.remote().call(notes.put, "a")
            blocking = notes.remote().twin()
            # This blocks the loop of the server.
            assert blocking.run(blocking.call(notes.put, "b")) == 2

    thread = threading.Thread(target=lambda: asyncio.run(serve_others()))
    thread.start()
    try:
        asyncio.run(main())
    finally:
        is_over.set()
        thread.join()
