"""
Simulated clusters that start on frozen disks, whose logs record the feature levels of earlier releases.

The archives are `tests/releases/data/0.14/level_*.tar.xz`. The simulator of release 0.14 made them, with a member that
seemed to have the level in the archive's name, so the leader wrote its entries in that level's format. Each has the
disks of three stopped servers, and in `run.json` the time, the acknowledged sales and the committed history.

The archives never change, because no later release can write such entries. Their logs have the fingerprints of the
tills `listing`, `unguarded`, `logged` and `plain`, so the code of those must not change either.

- `level_2_kv`: a key-value store of version 3, with one key.
- `level_4_early_writes`: `listing` has sold 20 twice, and s3 has stopped. Then `unguarded` became the active code, but
  its version didn't. It has sold 30 and 40, and s1 has taken a snapshot in between.
- `level_4_dropped_fields`: the same with the amounts 1, 1 and 30. Then s3 came back with `listing`, got the leader's
  state, and took a snapshot without the fields of `unguarded`.
- `level_5_calls_left`: `listing` has sold 1. All servers have stopped cleanly, the leader s2 with uncommitted sales of
  30 and 40 in its log. Their numbers are 1 and 2.
- `level_5_log_records`, `level_6_log_records`: `logged` has made two sales, and s1 has taken a snapshot in between.
- `level_7_plugin`: the plugin `plain`, with the key limit=9, has sold 20.
- `level_9_no_secret`: `listing` has sold 20, on servers with entropy.
"""

from __future__ import annotations

import json
import pathlib
import tarfile

from tests.support.simulated_deployments import World
from txraft.core.membership import Membership

DATA = pathlib.Path(__file__).parents[1] / "releases" / "data" / "0.14"


def load_disks(cluster, archive):
    """Fill the disks of a cluster that hasn't started. Return the result of each acknowledged sale, by its number."""
    with tarfile.open(DATA / f"{archive}.tar.xz") as tar:
        files = {each.name: tar.extractfile(each).read() for each in tar}
    run = json.loads(files.pop("run.json"))
    for server in cluster.servers.values():
        server.disk.mkdir("/data")
        server.disk.fsync_directory("/")
        server.disk.mkdir("/data/snapshots")
        server.disk.fsync_directory("/data")
    for name, data in files.items():
        server_id, _, path = name.partition("/")
        cluster.servers[server_id].disk.write_file(f"/{path}", data)
    # The simulator compares each snapshot with the committed entries and the steps that led to it.
    cluster._invariants._committed[:] = run["terms"]
    for index, membership in run["memberships"]:
        cluster._invariants._configurations.append((index, Membership.decode(bytes.fromhex(membership))))
    for position, time_ms, step, digest in run["steps"]:
        command_or_time = bytes.fromhex(step) if isinstance(step, str) else step
        cluster.record.check_step(tuple(position), time_ms, command_or_time, bytes.fromhex(digest))
    cluster.run(run["seconds"])
    return dict(run["told"])


def old_world(archive, **options):
    """Return a `World` with the disks of this archive. Its servers are stopped, and have no copies of earlier code."""
    world = World(starts=False, first_number=100, **options)
    world.told.update(load_disks(world.cluster, archive))
    return world
