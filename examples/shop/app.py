"""
A web shop that is its own cluster. Start it with `uvicorn app:app`, on one host or on three.

Any copy takes orders, and each has a worker for charges, deadlines and refunds. Kill a copy at any time: another one
repeats its jobs. `touch payments.db.down` makes the payment provider fail.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import timedelta

import payments
from fastapi import FastAPI, HTTPException, Request
from shop import CannotShip, NoSuchOrder, Order, Shop, State

import txraft
from txraft.parts import Job, Worker

LEASE = timedelta(seconds=float(os.environ.get("LEASE_S", "30")))
"""How long a job stays with a copy that has died."""

Step = Callable[[txraft.AsyncServer, Job[Order]], Awaitable[None]]


async def charge(server: txraft.AsyncServer, job: Job[Order]) -> None:
    is_paid = await asyncio.to_thread(payments.charge, f"order {job.payload.number}", job.payload.cents)
    # If this copy dies here, another one charges again. The key lets the provider take the money only once.
    await server.call(Shop.charged, job.id, job.token, is_paid)


async def expire(server: txraft.AsyncServer, job: Job[Order]) -> None:
    await server.call(Shop.expire, job.id, job.token)


async def refund(server: txraft.AsyncServer, job: Job[Order]) -> None:
    await asyncio.to_thread(payments.refund, f"order {job.payload.number}")
    await server.call(Shop.refunded, job.id, job.token)


async def work(server: txraft.AsyncServer, worker: Worker[Order], step: Step) -> None:
    async for job in worker:
        async with job:
            await step(server, job)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with txraft.serve(os.environ.get("TXRAFT_CONFIG", "raft.conf"), Shop) as server, asyncio.TaskGroup() as group:
        workers = []
        for jobs, step in ((Shop.charges, charge), (Shop.deadlines, expire), (Shop.refunds, refund)):
            workers.append(server.part(jobs).work(lease=LEASE))
            group.create_task(work(server, workers[-1], step))
        yield {"server": server}
        # The group waits for the jobs that are under way.
        for worker in workers:
            worker.stop()


app = FastAPI(lifespan=lifespan)


@app.post("/orders")
async def order(request: Request, item: str, cents: int, ship_within_s: int = 86_400) -> int:
    try:
        return await request.state.server.call(Shop.order, item, cents, ship_within_s)
    except ValueError as error:
        raise HTTPException(422, str(error)) from None


@app.get("/orders/{number}")
async def state(request: Request, number: int) -> State:
    try:
        return await request.state.server.call(Shop.state, number)
    except NoSuchOrder as error:
        raise HTTPException(404, str(error)) from None


@app.post("/orders/{number}/ship")
async def ship(request: Request, number: int) -> None:
    try:
        await request.state.server.call(Shop.ship, number)
    except (NoSuchOrder, CannotShip) as error:
        raise HTTPException(404 if isinstance(error, NoSuchOrder) else 409, str(error)) from None
