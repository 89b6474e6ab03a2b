"""
Builds the error for a class that is incompatible with the stored data. It lists all problems, to be fixed in one edit.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from enum import Enum, auto
from itertools import groupby
from typing import NamedTuple

from txraft.errors import WrongVersion

_BY_SCRIPT = "first make the declared tables with `raftctl sql --write --file SCRIPT`, while the old class runs"
_ON_SCRIPTS = "a backup from before a script needs the release of that time"
_MIGRATING = "docs/migrations.md#write-a-migration"


class Need(Enum):
    """The smallest remedy for one mismatch between a class and the stored data. A migration fixes any mismatch."""

    VERSION = auto()
    VERSION_OR_SCRIPT = auto()
    SCRIPT = auto()
    CONSTANT_DEFAULT = auto()
    REMOVAL = auto()
    MIGRATION = auto()
    MIGRATION_IF_DIRECT = auto()
    """
    A migration, if the class directly succeeds the active code, because the clients of a query could be misunderstood.
    A replay or a restore needs nothing, since a version in between may have removed that query.
    """


class Misfit(NamedTuple):
    """One incompatibility between a class and the stored data. The error message shows it as `heading: text`."""

    need: Need
    heading: str
    text: str


class UnfitClass(WrongVersion):
    """
    A class is incompatible with the stored data. The message says how to fix that.

    The message consists of `text`, a command for copying the class `to_copy` (if given), and a `link` to the manual.

    :ivar facts: the start of `text`, which lists the incompatibilities without the remedy.
    :ivar need: the remedy, worded to follow "this edit needs".
    :ivar config_file: the path of raft.conf to show in the copy command. The code that catches the error may set it.
    """

    def __init__(self, text: str, need: str = "", link: str = "", to_copy: str = "", facts: str = "") -> None:
        super().__init__(text)
        self.facts = facts or text
        self.need, self.link, self.to_copy, self.config_file = need, link, to_copy, ""

    def __str__(self) -> str:
        command = f" {copy_command(self.to_copy, self.config_file)}" if self.to_copy else ""
        return f"{self.args[0]}{command}; see {self.link}"


def copy_command(arguments: str, config_file: str) -> str:
    """Return a `raftctl copy-code` command line in backticks. If `config_file` doesn't exist, use a placeholder."""
    path = shlex.quote(config_file) if os.path.isfile(config_file) else "RAFT_CONF"
    return f"`raftctl copy-code {arguments} --config {path}`"


def refusal(misfits: Sequence[Misfit], reference: str, version: int) -> WrongVersion:
    """
    Return the error for a class that is incompatible with the stored data. It lists the problems, then the remedy.

    `reference` names the class as `MODULE:CLASS`, and `version` is the active version.
    """
    needs: set[Need] = {Need.MIGRATION if each.need is Need.MIGRATION_IF_DIRECT else each.need for each in misfits}
    # A migration needs a higher version anyway, so don't list that separately.
    shown = [each for each in dict.fromkeys(misfits) if each.need is not Need.VERSION or Need.MIGRATION not in needs]
    groups = groupby(shown, lambda each: each.heading)
    facts = "; ".join(f"{heading}: {'; '.join(each.text for each in group)}" for heading, group in groups)
    if Need.MIGRATION in needs:
        advice = "Undo this, or write a migration: get the old class and the lines to add with"
        return UnfitClass(f"{facts}. {advice}", "a migration", _MIGRATING, reference, facts)
    advice, link = _advice_and_link(needs, reference, version)
    short = {
        Need.SCRIPT: "an SQL script",
        Need.CONSTANT_DEFAULT: "a constant default",
        Need.REMOVAL: "a schema without what a script has dropped",
    }
    steps = dict.fromkeys(short.get(each, f"`version = {version + 1}`") for each in Need if each in needs)
    return UnfitClass(f"{facts}. {advice[0].upper()}{advice[1:]}", " and ".join(steps), link, facts=facts)


def _advice_and_link(needs: set[Need], reference: str, version: int) -> tuple[str, str]:
    raising = f"write `version = {version + 1}` in the class {reference.partition(':')[2]}"
    steps = {
        Need.SCRIPT: _BY_SCRIPT,
        Need.REMOVAL: "take what the script has dropped out of the class's schema (only a script can bring it back)",
        Need.CONSTANT_DEFAULT: "use a constant default such as None (commands can set it from self.random or self.now)",
        Need.VERSION: raising,
        Need.VERSION_OR_SCRIPT: raising if len(needs) > 1 else f"{raising}, or {_BY_SCRIPT}",
    }
    advice = ", and ".join(dict.fromkeys(text for need, text in steps.items() if need in needs))
    if needs & {Need.SCRIPT, Need.CONSTANT_DEFAULT}:
        advice += f", or write a migration instead ({_MIGRATING})"
    if needs <= {Need.VERSION, Need.CONSTANT_DEFAULT}:
        return advice, "docs/deploy.md#add-something"
    return f"{advice}; {_ON_SCRIPTS}", "docs/database.md#change-the-schema"
