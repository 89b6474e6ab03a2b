"""
A wallet service that is its own cluster. Start it with `uvicorn app:app`, and open http://127.0.0.1:8000/docs.

It needs `pip install fastapi uvicorn email-validator`. It has no login, so anybody can use any account.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from decimal import Decimal
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse
from wallet import Account, Event, Name, NoSuchAccount, Profile, ProfileChange, Refused, Wallet

import txraft
from txraft.errors import OutcomeUnknown, Unavailable, UpgradePending


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with txraft.serve(os.environ.get("TXRAFT_CONFIG", "raft.conf"), Wallet) as server:
        yield {"server": server}


async def server_of(request: Request) -> txraft.AsyncServer:
    return request.state.server


Server = Annotated[txraft.AsyncServer, Depends(server_of)]
app = FastAPI(title="Wallet", lifespan=lifespan)


@app.exception_handler(Unavailable)
@app.exception_handler(OutcomeUnknown)
@app.exception_handler(UpgradePending)
async def try_again(request: Request, error: Exception) -> JSONResponse:
    """Each request of this service may be repeated."""
    return JSONResponse({"detail": str(error)}, 503, {"Retry-After": "1"})


@app.exception_handler(NoSuchAccount)
@app.exception_handler(Refused)
async def refuse(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, 404 if isinstance(error, NoSuchAccount) else 409)


@app.put("/accounts/{name}")
async def open_account(name: Name, profile: Profile, server: Server) -> Account:
    return await server.call(Wallet.open, name, profile)


@app.get("/accounts/{name}")
async def account(name: str, server: Server) -> Account:
    return await server.call(Wallet.account, name)


@app.patch("/accounts/{name}/profile")
async def change_profile(name: str, change: ProfileChange, server: Server) -> Profile:
    return await server.call(Wallet.change_profile, name, change)


@app.put("/accounts/{name}/events/{reference}")
async def record(name: str, reference: str, event: Event, server: Server) -> Decimal:
    """Deposit or transfer money, and return the balance. Each event needs a new reference; a retry keeps it."""
    return await server.call(Wallet.record, name, reference, event)
