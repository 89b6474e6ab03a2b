"""The bookings of a hotel, in SQL tables. Version 2 has added the price of each booking."""

from dataclasses import dataclass
from datetime import date, timedelta

import hotel_v1

from txraft import Machine, command, migration, query
from txraft.parts import ConstraintError, Database, Jobs

MAX_NIGHTS = 30
MAX_PAGE = 100


@dataclass
class Booking:
    id: int
    guest: str
    room: int
    arrival: date
    nights: int
    is_mailed: bool
    cents: int | None = None  # Version 1 answers without it, until all servers have this class.


class Taken(Exception):
    """The room is booked for one of these nights."""


class Hotel(Machine):
    version = 2

    db: Database = Database("""
        CREATE TABLE rooms (number INTEGER PRIMARY KEY, cents INTEGER NOT NULL CHECK (cents > 0));
        CREATE TABLE bookings (
            id INTEGER PRIMARY KEY AUTOINCREMENT,
            reference TEXT NOT NULL UNIQUE,
            guest TEXT NOT NULL,
            room INTEGER NOT NULL REFERENCES rooms,
            arrival TEXT NOT NULL,
            nights INTEGER NOT NULL,
            is_mailed INTEGER NOT NULL DEFAULT 0,
            cents INTEGER NOT NULL DEFAULT 0
        );
        CREATE INDEX bookings_by_guest ON bookings (guest, id);
        CREATE TABLE nights (
            room INTEGER NOT NULL,
            night TEXT NOT NULL,
            booking INTEGER NOT NULL REFERENCES bookings ON DELETE CASCADE,
            PRIMARY KEY (room, night)
        );
        CREATE INDEX nights_by_booking ON nights (booking);
    """)
    mails: Jobs[int]

    @migration
    def add_prices(self, old: hotel_v1.Hotel) -> None:
        self.db.execute("ALTER TABLE bookings ADD COLUMN cents INTEGER NOT NULL DEFAULT 0")
        self.db.execute("UPDATE bookings SET cents = nights * (SELECT cents FROM rooms WHERE number = room)")

    @command
    def set_room(self, number: int, cents: int) -> None:
        """Add a room, or change its price for a night."""
        self.db.execute(
            "INSERT INTO rooms VALUES (?, ?) ON CONFLICT DO UPDATE SET cents = excluded.cents", (number, cents)
        )

    @command
    def book(self, reference: str, guest: str, room: int, arrival: date, nights: int) -> int:
        """Book a room, and return the booking's id. A repeated reference returns the id of its first booking."""
        for (id,) in self.db.execute("SELECT id FROM bookings WHERE reference = ?", (reference,)):
            return id
        if not 1 <= nights <= min(MAX_NIGHTS, (date.max - arrival).days):
            raise ValueError(f"a booking has 1 to {MAX_NIGHTS} nights, and not {nights}")
        if not self.db.execute("SELECT 1 FROM rooms WHERE number = ?", (room,)):
            raise LookupError(f"there is no room {room}")
        [(id,)] = self.db.execute(
            "INSERT INTO bookings (reference, guest, room, arrival, nights, cents) "
            "SELECT ?, ?, number, ?, ?, ? * cents FROM rooms WHERE number = ? RETURNING id",
            (reference, guest, arrival, nights, nights, room),
        )
        self.mails.put(id)
        for number in range(nights):
            night = arrival + timedelta(days=number)
            try:
                self.db.execute("INSERT INTO nights VALUES (?, ?, ?)", (room, night, id))
            except ConstraintError:
                # The command is a transaction, so this also undoes the booking, its mail and its earlier nights.
                raise Taken(f"room {room} is taken in the night of {night}") from None
        return id

    @command
    def cancel(self, id: int) -> bool:
        """Delete a booking, and free its nights. Return whether it was there."""
        return bool(self.db.execute("DELETE FROM bookings WHERE id = ? RETURNING id", (id,)))

    @command
    def mailed(self, job: int, token: int) -> None:
        """Finish the job of a mail, and note that in its booking."""
        self.db.execute("UPDATE bookings SET is_mailed = 1 WHERE id = ?", (self.mails.complete(job, token),))

    @query
    def booking(self, id: int) -> Booking | None:
        return next(iter(self.db.execute("SELECT * FROM bookings WHERE id = ?", (id,), into=Booking)), None)

    @query
    def bookings(self, guest: str | None = None, after: int = 0, limit: int = 20) -> list[Booking]:
        """Return a page of bookings. For the next page, pass the last id as `after`."""
        # Two statements, so that each can use its index.
        of_guest = "" if guest is None else "guest = :guest AND"
        return self.db.execute(
            f"SELECT * FROM bookings WHERE {of_guest} id > :after ORDER BY id LIMIT :limit",
            {"guest": guest, "after": after, "limit": max(1, min(limit, MAX_PAGE))},
            into=Booking,
        )
