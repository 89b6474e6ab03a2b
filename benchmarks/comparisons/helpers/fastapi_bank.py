"""What a user would write without `api_port`: FastAPI in front of an `AsyncClient`. `http_api.py` measures it."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bank import Bank
from fastapi import FastAPI
from pydantic import BaseModel

from txraft.client import AsyncClient

client = AsyncClient(Bank, os.environ["BANK_SERVERS"])


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with client:
        yield


app = FastAPI(lifespan=lifespan)


class Deposit(BaseModel):
    account: str
    amount: int


@app.post("/call/deposit")
async def deposit(arguments: Deposit) -> int:
    return await client.call(Bank.deposit, arguments.account, arguments.amount)


@app.get("/call/balance")
async def balance(account: str) -> int:
    return await client.call(Bank.balance, account)
