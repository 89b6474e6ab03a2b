"""Accounts with money. The same pydantic models are the replicated state, and the bodies of the routes in `app.py`."""

from collections import deque
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Literal

from pydantic import BaseModel, EmailStr, Field, HttpUrl, SecretStr

from txraft import Machine, command, query

RECENT_ENTRIES = 10

Amount = Annotated[Decimal, Field(gt=0, max_digits=12, decimal_places=2)]
Name = Annotated[str, Field(min_length=1, max_length=100)]


class Profile(BaseModel):
    display_name: Name = Field(alias="displayName")
    email: EmailStr
    homepage: HttpUrl | None = None
    payout_token: SecretStr = Field(alias="payoutToken", min_length=8)


class ProfileChange(BaseModel):
    """Only the fields that are sent are changed."""

    display_name: Name = Field("", alias="displayName")
    email: EmailStr = ""
    homepage: HttpUrl | None = None


class Deposit(BaseModel):
    kind: Literal["deposit"]
    amount: Amount


class Transfer(BaseModel):
    kind: Literal["transfer"]
    amount: Amount
    to: str


Event = Annotated[Deposit | Transfer, Field(discriminator="kind")]


class Entry(BaseModel):
    time: datetime
    event: Event
    change: Decimal


class Account(BaseModel):
    profile: Profile
    balance: Decimal = Decimal("0.00")
    recent: deque[Entry] = Field(default_factory=lambda: deque(maxlen=RECENT_ENTRIES))


class NoSuchAccount(Exception):
    """No account has this name."""


class Refused(Exception):
    """The request conflicts with the state of the account."""


class Wallet(Machine):
    accounts: dict[str, Account]
    references: set[tuple[str, str]]

    @command
    def open(self, name: Name, profile: Profile) -> Account:
        """Open an account. Repeating the call with the same profile is harmless."""
        account = self.accounts.setdefault(name, Account(profile=profile))
        if account.profile != profile:
            raise Refused(f"the name {name} is taken")
        return account

    @command
    def change_profile(self, name: str, change: ProfileChange) -> Profile:
        account = self._account(name)
        account.profile = account.profile.model_copy(update=change.model_dump(exclude_unset=True))
        return account.profile

    @command
    def record(self, name: str, reference: str, event: Event) -> Decimal:
        """Apply an event to an account, once for each reference, and return the balance."""
        if (name, reference) not in self.references:
            self.references.add((name, reference))
            if isinstance(event, Transfer):
                # If the receiver doesn't exist, the exception also undoes the debit.
                self._book(name, event, -event.amount)
                self._book(event.to, event, event.amount)
            else:
                self._book(name, event, event.amount)
        return self._account(name).balance

    @query
    def account(self, name: str) -> Account:
        return self._account(name)

    def _account(self, name: str) -> Account:
        if name not in self.accounts:
            raise NoSuchAccount(f"there is no account {name}")
        return self.accounts[name]

    def _book(self, name: str, event: Event, change: Decimal) -> None:
        account = self._account(name)
        if account.balance + change < 0:
            raise Refused(f"{name} has only {account.balance}")
        account.balance += change
        account.recent.append(Entry(time=self.now, event=event, change=change))
