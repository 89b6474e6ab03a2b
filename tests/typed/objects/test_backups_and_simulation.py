"""`load_backup` and `raftctl simulate` handle each new type."""

import dataclasses
from collections import Counter, OrderedDict, defaultdict, deque
from ipaddress import IPv4Address

import pytest
from pydantic import HttpUrl, SecretStr
from sortedcontainers import SortedDict, SortedList, SortedSet

from tests.support.snapshot_cases import encoded
from tests.support.storage_steps import SAVED
from tests.typed.objects.stored import VALUES, Account, Bag, Line, Node, Path, Pickled, Store, described, holding
from txraft import Machine, command, load_backup, query
from txraft.core.membership import Membership
from txraft.testing import simulate


@pytest.mark.gate
def test_a_backup_is_loaded_exactly(tmp_path):
    replica = holding({name: make() for name, make in VALUES.items()})
    meta = dataclasses.replace(SAVED, membership=Membership("old", ("s1",)).encode(), machine="store/1")
    (tmp_path / "backup").write_bytes(encoded(meta, replica.snapshot())[0])
    assert described(load_backup(Store, tmp_path / "backup").value) == described(replica.machine.value)


class Everything(Machine):
    last: deque[IPv4Address] = deque(maxlen=3)
    groups: defaultdict[int, list[Bag]]
    counts: Counter[int]
    recent: OrderedDict[int, Node]
    alike: set[Bag]
    lines: dict[int, Line]
    account: Account = Account()
    pickled: Pickled = Pickled()
    levels: SortedDict[Path, int]
    queue: SortedList[Path]
    marks: SortedSet[int]
    secret: SecretStr | None
    url: HttpUrl | None

    @command
    def change(self, number: int, fails: bool) -> None:
        key = number % 5
        if len(self.alike) > 8:
            for each in self.groups, self.alike, self.queue:
                each.clear()
        self.last.append(IPv4Address(key))
        self.groups[key].append(bag := Bag(groups=self.groups))
        self.alike.add(bag)
        self.counts[key] += 1
        self.recent[key] = Node(key)
        self.recent.move_to_end(key)
        self.lines.setdefault(key, Line(colour="red")).count += 1
        self.account.last = self.pickled.last = key
        self.levels[Path(key)] = number
        self.queue.add(Path(key, number))
        self.marks ^= {key}
        self.secret, self.url = SecretStr(str(key)), HttpUrl(f"https://example.com/{key}")
        if fails:
            raise KeyError(key)  # is undone

    @query
    def size(self, number: int) -> int:
        return len(self.groups[number % 7])


@pytest.mark.full
def test_a_simulation_finds_no_difference_between_servers():
    simulate(f"{__name__}:Everything", seeds=1)
