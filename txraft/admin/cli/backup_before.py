"""`raftctl backup --before`: ask each member in turn for an earlier state, and print the progress and any refusal."""

from __future__ import annotations

from txraft.admin import tables
from txraft.admin.cli.recovery_target import RecoveryTarget, show_local
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer, Download
from txraft.errors import SnapshotRefused


async def download_before(
    client: AdminClient,
    screen: Screen,
    download: Download,
    member: str | None,
    before: RecoveryTarget,
    unverified: bool,
) -> Answer:
    """
    Download a backup of the state as it was before a recovery target.

    Return the final response of the server that made the backup, an `answers.Prepared`.

    :raises SnapshotRefused: no member can rebuild that state.
    """
    if before.index is None:
        screen.say(before.reading("--before"))
    has_shown_entry = False

    def show(answer: Answer) -> None:
        nonlocal has_shown_entry
        if "entry" in answer and not has_shown_entry:
            has_shown_entry = True
            screen.say(_entry(answer["entry"]))
        if answer["state"] == "running":
            screen.progress.show_text(tables.printable(f"{answer['server_id']}: {_progress(answer)}"))
        elif answer["state"] == "refused":
            screen.say(f"{answer['server_id']} can't make this backup: {answer['problem']}.")
        else:
            screen.progress.end()

    wanted = {"time_ms": max(0, before.time_ms or 0)} if before.index is None else {"index": before.index}
    answers = await client.backup_before(download, wanted | {"unverified": unverified}, member, show)
    if not answers or answers[-1]["state"] != "ready":
        raise SnapshotRefused(_refusal(answers, before))
    return answers[-1]


def _entry(entry: Answer) -> str:
    calls = "; ".join(entry["calls"])
    pack = f" (its {entry['count']:,} calls can't be divided)" if entry["count"] > 1 else ""
    return (
        f"The backup ends before entry {entry['index']} of {show_local(entry['time_ms'])}{pack}{calls and ': '}{calls}"
    )


def _progress(answer: Answer) -> str:
    if "last_index" in answer:
        done, total = (answer[name] - answer["first_index"] for name in ("index", "last_index"))
        return f"{answer['step']}, {done:,} of {total:,} entries"
    return f"{answer['step']}, at entry {answer['index']:,}" if "index" in answer else str(answer["step"])


def _refusal(answers: list[Answer], before: RecoveryTarget) -> str:
    def distance(offer: Answer) -> tuple[bool, int]:
        ahead = offer["time_ms"] - before.time_ms if before.index is None else offer["index"] - before.index
        # Prefer an earlier state, because a later one includes the mistake that the operator wants to undo.
        return ahead > 0, abs(ahead)

    sentences = [f"there is no backup before {before.text}"]
    if nearest := min((each["nearest"] for each in answers if "nearest" in each), key=distance, default=None):
        sentences.append(
            f"The nearest available state is --before {nearest['index']}, at {show_local(nearest['time_ms'])}"
        )
    if any(each.get("is_unverified") for each in answers):
        sentences.append("To keep the result of the replay anyway, add --unverified")
    return ". ".join(sentences)
