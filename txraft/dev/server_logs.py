"""What `raftctl dev` shows of its servers' logs. The whole log of each server goes to a file."""

from __future__ import annotations

import collections
import contextlib
import re
from collections.abc import Callable, Mapping
from time import monotonic

from txraft.user_code.ownership import is_framework
from txraft.util.replay import MARK

FILE = "server.log"
"""Name of the file beside each server's raft.conf."""
MAX_MESSAGES = 1000
"""So many messages are remembered, to recognize their copies from other servers, or kept back during the start."""
COPIES_S = 5.0
"""After this time, the same line of the program is no copy. A query runs on one server, and the next on another."""

_EVENT = re.compile(r"\d{4}-\d\d-\d\dT(?P<time>\S{8})\S* \[(?P<source>.*?)#(?P<level>[a-z]+)\] (?P<text>.*)", re.DOTALL)
_TIME = re.compile(r"\d\d:\d\d:\d\d([.,]\d+)?")
_BUGS = "txraft.typed.bugs."
_VERDICT = "txraft.monitoring.monitor."
_LINKS = "txraft.net.connections"
_LEADERSHIP = "txraft.node.leadership."
_MIGRATIONS = "txraft.node.deployments.migrations"
_NEW_LEADER = "leader in term "
_LEVELS = {"warn": "warning: ", "error": "error: ", "critical": "error: "}


class ServerLogs:
    """
    Writes each line of a server to its file, and shows those that matter to somebody who develops a program.

    These are warnings and errors, what the program itself prints or logs, migrations, a new leader, and changes of the
    cluster's health. All servers run the same commands, so a message that each of them logs is shown once.

    :param paths: the file of each server, by its name.
    :param is_verbose: show all lines, at once and unchanged.
    """

    def __init__(self, paths: Mapping[str, str], say: Callable[[str], None], is_verbose: bool = False) -> None:
        self.has_port_conflict = False
        self._paths = paths
        self._say = say
        self._is_verbose = is_verbose
        self._held: collections.deque[str] | None = collections.deque(maxlen=MAX_MESSAGES)
        self._is_serving = False
        self._health = "Healthy"  # The first word of the last verdict that was shown.
        # When a message was last logged, and how often by each server.
        self._counts: dict[str, tuple[float, collections.Counter[str]]] = {}
        self._shows_rest: dict[str, bool] = {}  # For the further lines of each server's last event, as a traceback.

    def add(self, name: str, line: str) -> None:
        """Take a line of a server."""
        self.has_port_conflict |= "Address already in use" in line
        # A full disk, or a directory that was removed, is no reason to stop the cluster.
        with contextlib.suppress(OSError), open(self._paths[name], "a", encoding="utf-8") as file:
            file.write(f"{line}\n")
        if self._is_verbose:
            self._say(f"{name}| {line}")
        elif (shown := self._shown(name, line)) is not None:
            (self._say if self._held is None else self._held.append)(f"{name}| {shown}")

    def release(self, is_serving: bool) -> None:
        """
        Show the lines that were kept back during the start, and later lines at once.

        :param is_serving: False if the cluster stops. Elections and poor health are no news then.
        """
        held, self._held, self._is_serving = self._held or (), None, is_serving
        for line in held:
            self._say(line)

    def _shown(self, name: str, line: str) -> str | None:
        event = _EVENT.fullmatch(line)
        if event is None:
            if line.startswith("\t"):
                return line if self._shows_rest.get(name, True) else None
            # The program's own log handlers write such lines.
            return line if not self._is_serving or self._is_first(name, "", line) else None
        source, level, text = event["source"], event["level"], event["text"]
        if source.startswith(_VERDICT) and level != "critical":
            self._shows_rest[name] = self._is_news(text)
        else:
            self._shows_rest[name] = self._matters(source, level, text) and self._is_first(name, source, text)
        if not self._shows_rest[name]:
            return None
        # twistd gives all that a program writes to stderr the level of an error. A recovery has the level of a warning,
        # so that it reaches whoever has heard of the problem.
        is_harmless = source == "stderr" or (source.startswith(_VERDICT) and text.startswith("Healthy"))
        return f"{event['time']} {'' if is_harmless else _LEVELS.get(level, '')}{text}"

    def _is_news(self, verdict: str) -> bool:
        """Return whether the cluster's health has changed. Each server has its own words for the reason."""
        health = verdict.partition(":")[0]
        if not self._is_serving or health == self._health:
            return False
        self._health = health
        return True

    def _matters(self, source: str, level: str, text: str) -> bool:
        if text.startswith(MARK):
            return False
        if source == _LINKS and level == "warn":
            # Links come and go with the servers. The verdict says if one is missing for long.
            return False
        if source.startswith(_LEADERSHIP) and level == "warn":
            # When all servers stop, the last leader finds no successor.
            return self._is_serving
        if level in _LEVELS or source == _MIGRATIONS or not _is_ours(source):
            return True
        return self._is_serving and text.startswith(_NEW_LEADER)

    def _is_first(self, name: str, source: str, text: str) -> bool:
        """Count a message. Return whether no other server has logged it as often, apart from a time in it."""
        text, now_s = _TIME.sub("", text), monotonic()
        last_s, counts = self._counts.pop(text, (now_s, collections.Counter()))
        is_of_program = source.startswith(_BUGS) or not _is_ours(source)
        if is_of_program and self._is_serving and now_s - last_s > COPIES_S:
            counts.clear()
        self._counts[text] = now_s, counts
        if len(self._counts) > MAX_MESSAGES:
            del self._counts[next(iter(self._counts))]
        most = max(counts.values(), default=0)
        counts[name] += 1
        return counts[name] > most


def _is_ours(source: str) -> bool:
    return source.startswith("-") or is_framework(source)
