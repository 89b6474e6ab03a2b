"""
A web shop that is its own cluster. Start it with `uvicorn app:app`, on one machine or on three.

Any copy takes orders. One of them sends each mail, and one of them writes the nightly report.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from shop import Shop

import txraft


async def send_mails(server: txraft.AsyncServer) -> None:
    async for job in server.part(Shop.mails).work():
        async with job:
            # If this copy dies here, another one repeats the job. With the id, a mail service can drop the duplicate.
            print(f"mail {job.id}: {job.payload}", flush=True)


async def write_report(server: txraft.AsyncServer) -> list[str]:
    async with server.part(Shop.locks).hold("report") as lock:
        orders = await server.call(Shop.unreported)
        print(f"report: {len(orders)} new orders", flush=True)
        await server.call(Shop.note_report, len(orders), lock.token)
    return orders


async def report_nightly(server: txraft.AsyncServer) -> None:
    cron = os.environ.get("REPORT_CRON", "0 3 * * *")
    await server.call(Shop.schedule.add, "report", cron=cron, zone="Europe/Berlin")
    async for job in server.part(Shop.schedule).work():
        async with job:
            await write_report(server)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with txraft.serve(os.environ.get("TXRAFT_CONFIG", "raft.conf"), Shop) as server, asyncio.TaskGroup() as group:
        workers = [group.create_task(work(server)) for work in (send_mails, report_nightly)]
        yield {"server": server}
        for worker in workers:
            worker.cancel()


app = FastAPI(lifespan=lifespan)


@app.post("/orders")
async def order(item: str, request: Request) -> int:
    return await request.state.server.call(Shop.order, item)


@app.post("/report")
async def report(request: Request) -> list[str]:
    """Write a report now. The lock keeps it apart from the nightly one."""
    return await write_report(request.state.server)
