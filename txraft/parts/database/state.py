"""`Database`, the public class that a machine uses as a part. `txraft.parts.database.store` implements it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from txraft import Machine
from txraft.errors import DatabaseError, InvalidStatement
from txraft.parts.database.revision_rules import rules_of
from txraft.parts.database.values import converted
from txraft.typed.calls.withheld import withhold

if TYPE_CHECKING:
    from txraft.parts.database.store import Store

T = TypeVar("T")

MAX_BYTES = 4 << 30
MIN_BYTES = 64 << 10


class Database(Machine):
    """
    SQL tables as a part of a state machine. The servers need `pip install 'txraft[sql]'`.

        class Shop(Machine):
            db: Database = Database("CREATE TABLE orders (id INTEGER PRIMARY KEY, amount INTEGER)")

    One transaction covers a command's changes to the rows and to the machine's attributes. Clients can't send SQL.

    :param schema: CREATE statements for the tables, indexes, views and triggers. To change them in a cluster, run a
        script with `raftctl sql --write`, and then deploy the class that declares the result.
    :param max_bytes: a command fails if it makes the database larger than this. Changing it needs a new `version` of
        the machine.
    """

    _txraft_revision = 13

    def __init__(self, schema: str = "", *, max_bytes: int = MAX_BYTES) -> None:
        if not isinstance(schema, str) or not schema.strip():
            raise TypeError('a Database needs its schema as a text; write `db: Database = Database("CREATE TABLE …")`')
        if type(max_bytes) is not int or not MIN_BYTES <= max_bytes < 1 << 42:
            raise ValueError(f"max_bytes is {max_bytes!r}; pass a whole number from {MIN_BYTES} on, and below 4 TiB")
        vars(self)["_txraft_declared"] = schema, max_bytes

    @overload
    def execute(self, sql: str, parameters: Sequence[object] | dict[str, Any] = ()) -> list[tuple[Any, ...]]: ...
    @overload
    def execute(self, sql: str, parameters: Sequence[object] | dict[str, Any] = (), *, into: type[T]) -> list[T]: ...
    def execute(self, sql: str, parameters: Any = (), *, into: Any = None) -> list[Any]:
        """
        Run one statement, and return all its rows. In a query, the statement must be read-only.

        :param parameters: a tuple for `?`, or a dict for `:name`. Dates, times and UUIDs are converted to text, and
            enum members to their values. A `Decimal` is refused, so pass whole cents.
        :param into: a dataclass, an attrs class, a struct or a named tuple. Each row is converted to an instance of it,
            with columns matched to fields by name. A `Decimal` field accepts a text or an integer, but not a float.
        :raises ConstraintError: the statement would violate a constraint. Its `kind` says which kind.
        :raises InvalidStatement: the SQL or a parameter is invalid, or not allowed here.
        :raises DatabaseError: the statement has failed for another reason, or a query has taken too long.
        """
        if type(sql) is not str or type(parameters) is not tuple:
            sql, parameters = _plain(sql, parameters)
        undo: Any = self._txraft_undo
        try:
            if undo.depth and undo.direct is None:
                rows, statement = self.__dict__["txraft store"].execute(sql, parameters)
            else:
                rows, statement = self._outside(sql, parameters)
            if into is None:
                return cast("list[Any]", rows)
            rules = rules_of(self._txraft_revision)
            return converted(rows, statement.columns, into, rules, rules.converts_arrays or not undo.is_replicated)
        except DatabaseError as error:
            if not rules_of(self._txraft_revision).shows_details and undo.is_replicated:
                withhold(error)
            raise

    def executemany(self, sql: str, parameters: Iterable[Sequence[object] | dict[str, Any]]) -> None:
        """Run one statement for each tuple or dict of parameters. See `execute`."""
        if isinstance(parameters, set | frozenset):
            raise InvalidStatement("the order of a set differs between servers; pass sorted(...)")
        for each in parameters:
            self.execute(sql, each)

    def _outside(self, sql: str, parameters: Any) -> Any:
        """Run a statement that may be outside of any command. In a test, it then runs as its own transaction."""
        store = vars(self).get("txraft store")
        if store is None:
            raise TypeError("a Database works only as a part; write `db: Database = Database(...)` in a Machine")
        transactions: Any = self._txraft_undo
        return transactions.run_unless_served(store.execute, sql, parameters)

    def metrics(self) -> dict[str, float]:
        """Return the database's `bytes` and `max_bytes`. Outside of a command, also this server's `file_bytes`."""
        return dict(vars(self)["txraft store"].sizes())

    def _txraft_new_store(self) -> Store:
        """Create the `Store` that implements this part. See `txraft.typed.model.stores`."""
        try:
            from txraft.parts.database.store import Store
        except ModuleNotFoundError as error:
            if error.name != "apsw":
                raise
            raise ModuleNotFoundError("a Database needs apsw: pip install 'txraft[sql]'", name="apsw") from None
        return Store(self)


def _plain(sql: Any, parameters: Any) -> tuple[str, Any]:
    if not isinstance(sql, str):
        raise InvalidStatement(f"the statement is a {type(sql).__name__}; pass a text")
    if not isinstance(parameters, tuple | list | dict):
        raise InvalidStatement(
            f"the parameters are a {type(parameters).__name__}; pass a tuple such as `(name,)`, a list or a dict"
        )
    return str.__str__(sql), dict(parameters) if isinstance(parameters, dict) else tuple(parameters)
