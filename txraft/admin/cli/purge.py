"""
`raftctl snapshot --purge`: make each member take a new snapshot and delete its older data.

See `txraft.node.snapshots.purging`.
"""

from __future__ import annotations

from txraft.admin import tables
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer


async def purge(client: AdminClient, screen: Screen, server: str | None) -> int:
    """Purge one member, or all if `server` is None. Return the exit status: 0 only if no old file is left."""
    results = await client.purge(server)
    lines = [tables.printable(_line(each)) for each in results]
    left = [each["server_id"] for each in results if each["problem"] or each["set_aside"]]
    screen.answer({"servers": results}, lines)
    if left:
        screen.say(
            f"Deleted data may still be on {', '.join(left)}. Fix the problems above, and run this command again."
        )
    return 1 if left else 0


def _line(result: Answer) -> str:
    if result["problem"]:
        return f"{result['server_id']}: NOT purged: {result['problem']}."
    line = f"{result['server_id']}: purged. Its snapshot has everything up to entry {result['last_index']:,}: "
    line += f"{tables.size(result['bytes'])}."
    if kept := ", ".join(result["set_aside"]):
        line += f" An earlier state is still in {kept}; delete that when you no longer need it."
    return line
