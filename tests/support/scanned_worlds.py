"""A simulated cluster with a `Database` whose rows are slow to read."""

from __future__ import annotations

import pytest

from tests.support.simulated_deployments import show_code
from tests.support.slow_worlds import wrap
from tests.support.switches import TypedRollout
from tests.support.tills import booked
from txraft.testing.checks.machine_truth import Witness

SCAN_S = 5
OFTEN = {"check_percent": 40}
PAUSE_S = 25
"""With `OFTEN`, regular scans begin this far apart. By default, it is 500 s."""


@pytest.fixture(autouse=True)
def database_as_on_disk(monkeypatch):
    """Let snapshots carry the sums, reports name the real method, and `booked.PURGE` be a bulk command."""
    show_code(monkeypatch)
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    monkeypatch.setattr("txraft.parts.database.frozen.MemoryFile", type(None))
    monkeypatch.setattr("txraft.parts.database.sums.BULK_ROWS", booked.PURGED_ROWS // 2)
    monkeypatch.setattr(Witness, "txraft_files", property(lambda witness: witness._machine.txraft_files))
    monkeypatch.setattr(Witness, "digest_method", property(lambda witness: witness._machine.digest_method))


class ScannedWorld(TypedRollout):
    """
    It begins right after a scan, so the servers know what one costs. Their snapshots have the sums.

    :ivar checks: the time and the field `scans` of each check since then, by its index.
    :ivar alarmed: the servers that have had an alarm at any time.
    :ivar new_files: the dependencies of the changed code.
    """

    def __init__(self, scan_s=SCAN_S, code=booked, **options):
        self.checks = {}
        self.alarmed = set()
        self.new_files = {"notes": "new"}
        self._newest_check = 0
        super().__init__(code=code, **options)
        self.with_other_hosts()
        self.set_times(scan_s=scan_s)
        leader = self.cluster.elect()
        leader.replicas.append_check(leader.raft, scans=True)
        self.run(scan_s + 0.2)
        for node in self.cluster.running():
            node.take_snapshot()
        self.run(0.3)
        self.forget_history()

    def start(self, name, code=None, **settings):
        self.environment.setdefault(name, {})
        super().start(name, code, **settings)
        table = self.node(name).sessions.comparisons

        def watch(apply, at, data):
            apply(at, data)
            if table.last is not None:
                self.alarmed.update(table.last.alarms)
                if table.last.current.at.index > self._newest_check:
                    self._newest_check = at.index
                    self.checks[at.index] = self.now, table.last.current.check.scans

        wrap(table, "apply", watch)

    def start_changed(self, name):
        self.files[name] = self.new_files
        self.start(name)

    def restart(self, *names):
        """Kill these servers, and start them again."""
        self.kill(*names)
        for name in names:
            self.start(name)

    def work(self, seconds, amount=1):
        """Sell about twice a second."""
        end = self.now + seconds
        while self.now < end:
            self.sell(amount, *filter(self.serves, self.up()))
            self.run(0.5)

    def save(self, name):
        """Sell, and take a snapshot on this server."""
        self.work(0.5)
        self.node(name).take_snapshot()
        self.run(0.5)

    # -- faults

    def sell_differently(self, *names):
        """Let each of these servers book one sale at a price of its own. A replay books the usual price."""
        for price, name in enumerate(names, 2):
            self.environment[name]["price"] = price
        self.work(0.5)
        for name in names:
            self.environment[name].clear()

    def _store_of(self, name):
        store = self.cluster.servers[name].machine.transactions.store
        store.freeze()
        return store

    def plant_wrong_sum(self, name):
        self._store_of(name).sums._tables["sales"].change += 1

    def plant_wrong_row(self, name):
        """Change a row, and leave the running sum as it is."""
        table = self._store_of(name).sums._tables["sales"]
        change = table.change
        self._store_of(name).connection.own("UPDATE sales SET amount = -1 WHERE rowid = 1")
        assert self._store_of(name).sums._tables["sales"].change != change
        table.change = change

    # -- looking

    def forget_history(self):
        self.checks.clear()
        self.jobs.clear()

    def times_of_checks(self, scans):
        return [at for at, kind in self.checks.values() if kind is scans]

    @property
    def kinds(self):
        """A letter for each check: "S" for a scan, "c" for a comparison of sums, and "-" without the field."""
        return "".join({True: "S", False: "c"}.get(kind, "-") for _, kind in self.checks.values())

    @property
    def findings(self):
        return max(self.cluster.running(), key=lambda node: node.raft.applied_index).sessions.comparisons.last

    @property
    def quarantined(self):
        return [name for name in self.up() if self.node(name).replicas.is_quarantined]

    def has_scanned_all(self):
        """Return whether the last check is a scan at which all servers have agreed."""
        findings = self.findings
        return findings and self.kinds.endswith("S") and findings.all_agreed == findings.current.at

    def stays_idle(self, seconds):
        leader = self.cluster.elect()
        index = leader.raft.log.last_index
        self.run(seconds)
        return leader.raft.log.last_index == index

    def reason_codes(self, name):
        return {reason.code for reason in self.node(name).reasons()}
