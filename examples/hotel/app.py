"""
A hotel's web service that is its own cluster. Start it with `uvicorn app:app`, and open http://127.0.0.1:8000/docs.

Any copy takes bookings, and one of them sends each confirmation.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import date
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from hotel import Booking, Hotel, Taken
from pydantic import BaseModel, Field

import txraft
from txraft.errors import OutcomeUnknown, Unavailable

Number = Annotated[int, Field(ge=0, lt=10**15)]
"""SQLite's integers have 64 bits."""


class NewBooking(BaseModel):
    guest: str = Field(min_length=1, max_length=200)
    room: Number
    arrival: date
    nights: int


@dataclass
class Page:
    bookings: list[Booking]
    after: int | None


async def send_mails(server: txraft.AsyncServer) -> None:
    async for job in server.part(Hotel.mails).work():
        async with job:
            if booking := await server.call(Hotel.booking, job.payload):
                # If this copy dies here, another one repeats the job. A mail service can drop a repeated id.
                print(f"mail {job.id}: Dear {booking.guest}, room {booking.room} is yours.", flush=True)
            await server.call(Hotel.mailed, job.id, job.token)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    config = os.environ.get("TXRAFT_CONFIG", "raft.conf")
    async with txraft.serve(config, Hotel) as server, asyncio.TaskGroup() as group:
        worker = group.create_task(send_mails(server))
        yield {"server": server}
        worker.cancel()


async def server_of(request: Request) -> txraft.AsyncServer:
    return request.state.server


Server = Annotated[txraft.AsyncServer, Depends(server_of)]
app = FastAPI(title="Hotel", lifespan=lifespan)


@app.exception_handler(Unavailable)
@app.exception_handler(OutcomeUnknown)
async def try_again(request: Request, error: Exception) -> JSONResponse:
    """Each request of this service may be repeated."""
    return JSONResponse({"detail": str(error)}, 503, {"Retry-After": "1"})


@app.put("/rooms/{number}", status_code=204)
async def set_room(number: Number, cents: Annotated[int, Body(embed=True, gt=0, lt=10**9)], server: Server) -> None:
    await server.call(Hotel.set_room, number, cents)


@app.put("/bookings/by-reference/{reference}")
async def book(reference: str, new: NewBooking, server: Server) -> int:
    """Book a room, and return the booking's id. Choose a new reference for each booking, and keep it for a retry."""
    try:
        return await server.call(Hotel.book, reference, **new.model_dump())
    except Taken as error:
        raise HTTPException(409, str(error)) from None
    except (LookupError, ValueError) as error:
        raise HTTPException(422, str(error)) from None


@app.delete("/bookings/{id}", status_code=204)
async def cancel(id: Number, server: Server) -> None:
    await server.call(Hotel.cancel, id)


@app.get("/bookings")
async def bookings(server: Server, guest: str | None = None, after: Number = 0, limit: int = 20) -> Page:
    """Return a page of bookings. Pass its `after` for the next page, until that is null."""
    found = await server.call(Hotel.bookings, guest, after, limit)
    return Page(found, found[-1].id if found else None)
