"""Per-method call counts, error counts and run times of a typed class on one server, for the API and for Prometheus."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Literal, TypedDict

from txraft.admin.answers import Index, about
from txraft.admin.http.route import Relay, Route
from txraft.machine_extras import is_typed

if TYPE_CHECKING:
    from prometheus_client.core import Metric

_METRICS: dict[Literal["calls", "errors", "seconds"], str] = {
    "calls": "Runs of a method on this server. Every server runs every command, and replays count, too.",
    "errors": "Runs of a method that raised an exception.",
    "seconds": "The time of a method's runs. It is sampled above 1,000 runs a second.",
}


class MethodCount(TypedDict):
    name: Annotated[str, about("the method's name, including its part's path, such as mails.put")]
    kind: Literal["command", "query"]
    calls: Annotated[Index, about("number of runs on this server, including replays; every server runs every command")]
    errors: Annotated[Index, about("runs that raised an exception")]
    seconds: Annotated[float, about("total run time; estimated by sampling above 1,000 runs a second")]


class Counts(TypedDict):
    methods: Annotated[list[MethodCount], about("the active version's methods; empty without a typed class")]


class MethodCounts:
    """
    Reports the method statistics from `txraft.typed.counts`. They contain no user data, and don't require a leader.
    """

    def __init__(self, machine: object) -> None:
        self._machine = machine

    def rows(self) -> list[MethodCount]:
        """Return the counts of each active method. Empty if the machine isn't a typed one."""
        counts = getattr(self._machine, "counts", {}) if is_typed(self._machine) else {}
        return [
            MethodCount(name=each.name, kind=each.kind, calls=each.calls, errors=each.errors, seconds=each.seconds)
            for each in counts.values()
        ]

    def collect(self) -> Iterator["Metric"]:
        """Yield the per-method counters. Called by `prometheus_client`."""
        from prometheus_client.core import CounterMetricFamily

        rows = self.rows()
        for key, text in _METRICS.items() if rows else ():
            family = CounterMetricFamily(f"txraft_method_{key}", text, labels=["method", "kind"])
            for row in rows:
                family.add_metric([row["name"], row["kind"]], row[key])
            yield family


ROUTES = (
    Route(
        "/v1/counts",
        "counts",
        Relay.NEVER,
        "Return the calls, errors and time of each method of a typed class, since this server's start.",
        Counts,
        lambda ops, _: Counts(methods=MethodCounts(ops.node.machine).rows()),
    ),
)
