"""`raftctl snapshot --purge`: let each member keep only a new snapshot. See `txraft.node.snapshots.purging`."""

from __future__ import annotations

from txraft.admin.cli import tables
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer, ErrorResponse, problem_in
from txraft.errors import TxraftError

_LINKED = ("connected", "this server")


async def purge(client: AdminClient, screen: Screen, server: str | None) -> int:
    """Purge one member, or all if `server` is None. Return the exit status: 0 only if no old file is left."""
    index, members = await client.members_to_purge(server)
    # One at a time, so that the others serve at full speed. The leader keeps its log until the followers have it.
    results = [await _purge_one(client, each, index) for each in sorted(members, key=lambda each: each["is_leader"])]
    lines = [tables.printable(_line(each)) for each in results]
    left = [each["server_id"] for each in results if each["problem"] or each["set_aside"]]
    screen.answer({"index": index, "servers": results}, lines)
    if left:
        screen.say(f"Deleted data may still be on {', '.join(left)}. See to that, and run this command again.")
    return 1 if left else 0


async def _purge_one(client: AdminClient, member: Answer, index: int) -> Answer:
    result = {"server_id": member["server_id"], "last_index": None, "bytes": None, "set_aside": [], "problem": ""}
    if member["link"] not in _LINKED:
        return result | {"problem": "it is down, or the leader can't reach it"}
    if not member["admin_address"]:
        return result | {"problem": "its admin port is not known; give it an admin_port"}
    try:
        answer = await client.purge(member["admin_address"], index)
    except TxraftError as error:
        is_old = isinstance(error, ErrorResponse) and error.code == "bad_request" and "purge" in str(error)
        problem = "it runs a release before 0.5; upgrade it" if is_old else problem_in(error).message
        return result | {"problem": problem}
    return result | {name: answer[name] for name in ("last_index", "bytes", "set_aside")}


def _line(result: Answer) -> str:
    if result["problem"]:
        return f"{result['server_id']}: NOT purged: {result['problem']}."
    line = f"{result['server_id']}: purged. Its snapshot has everything up to entry {result['last_index']:,}: "
    line += f"{tables.size(result['bytes'])}."
    if kept := ", ".join(result["set_aside"]):
        line += f" Its state from before a rebuild is still in {kept}; delete that when you no longer need it."
    return line
