"""
The rows that deployments and checks add to `txraft.node.snapshots.policy`. `Protection` has the obstacles' conditions.

A snapshot makes a state permanent, and other servers may get it. So an unconfirmed state gets into none, whatever
the cause: see `UNSAVABLE`. That is why a standby takes no snapshot once its own code has applied a command.
"""

import attrs

from txraft.compat.sentences import CHECKS_PAUSED, NO_CHILD, TIMED_SNAPSHOT_FAILED
from txraft.node.snapshots import policy
from txraft.node.snapshots.policy import Cause, Kind, Obstacle, OnFailure

# -- obstacles to every snapshot

_HINT = "ask a server with the active code, or finish the deployment"

REBUILDING = Obstacle("this server is being rebuilt, and takes no snapshot until then")
"""Its own snapshot would be mistaken for the one that is to replace its state."""
UNCONFIRMED = Obstacle(f"changed code has made this server's state, and nothing has confirmed it yet; {_HINT}")
AWAITS_OTHER_CODE = Obstacle(UNCONFIRMED.why)
"""An entry that has yet to be applied will make the state unconfirmed."""
OTHER_FORMAT = Obstacle(f"this server is on standby, and the active code may be unable to read its snapshots; {_HINT}")
"""Only a plugin chooses its format. It is exempt while the cluster needs its state; see `switch.must_share_state`."""
BEFORE_SKIPPED = Obstacle("this server is still replaying its log; try again in a moment")
"""The start has skipped a timed snapshot. The core has begun with it, and may not know the members before it."""
KEEPS_WRITES = Obstacle("the new version is about to become active; try again in a moment")
"""Writes to new attributes wait in a buffer, which a snapshot would lose."""
UNVERIFIED_REPLAY = Obstacle("this server has yet to compare its replay with what was computed before")

UNSAVABLE = REBUILDING, UNCONFIRMED, AWAITS_OTHER_CODE, OTHER_FORMAT, BEFORE_SKIPPED, KEEPS_WRITES, UNVERIFIED_REPLAY
"""These refuse every snapshot as it begins. A timed one has then failed, unless its row lists them."""

# -- obstacles to the snapshots that a server can do without

UNTRUSTED = Obstacle("this server is on standby, or its state may be wrong")
INACTIVE_PLUGIN = Obstacle("this plugin is on standby, and the next start may have code that can't read its snapshots")
"""Like `OTHER_FORMAT`, without its exemption."""
QUARANTINED = Obstacle("this server's state differs from the majority's")
"""Such a server still takes regular snapshots while it runs, to keep its log short. It sends none."""
STOPPING = Obstacle("this server is stopping")
"""From the signal on, timed snapshots are aborted, too. They would delay the regular one of the stop."""
CANNOT_RESTORE = Obstacle("`restore` has failed at the start, so the log is worth more than a snapshot")
UNVERIFIED_REBUILD = Obstacle("no timed check has agreed since the rebuild, and `restore` may have kept wrong data")
UNCOMPARED_REBUILD = Obstacle("the rebuild is unverified, and snapshots aren't compared during a rollout")
PEER_NOT_SERVING = Obstacle("a peer has the active code, but can't answer clients yet")
NO_CHECKS = Obstacle("check_percent is 0")
"""Nothing would verify what the user's code has computed. Built-in machines are exempt."""
LACKS_DIGESTS = Obstacle("check_percent limits those of a plugin without digests")
"""Such a plugin gets its timed snapshots from `TIMED_CHECK` alone."""
NEEDS_NO_TIMED_CHECKS = Obstacle("the active code has digests, or isn't protected")
PROBATION = Obstacle("nothing has verified the last replay, so this server takes none in its first ten minutes")
CHECK_IS_FAR = Obstacle("the snapshot would only age while it waits for the next check")

# -- causes

CLEAN_STOP = Cause(obstacles=(UNCONFIRMED, INACTIVE_PLUGIN, QUARANTINED, CANNOT_RESTORE, UNVERIFIED_REBUILD))
"""A server with the user's code stops, and no snapshot has its last command. Changed code then replays nothing."""

NEW_CODE = Cause()
"""This server is trusted again, or more of its code is tracked. A restart then replays no entry of the old code."""

CONFIRMATION = Cause()
"""A check has just confirmed the state, and the log is large. The next command may make it unconfirmed again."""

MIGRATION = Cause(delays=policy.LOG_SIZE.delays)
"""The state was converted. Without the earlier log, the server can do without the old class."""

CORRECTED_SUM = Cause(delays=policy.LOG_SIZE.delays)
"""A scan has corrected a table's running sum, and a majority has the same rows. The last snapshot's may be wrong."""

PEER_NEEDS_STATE = Cause(delays=(policy.WRITING, policy.FAILED_JUST_NOW))
"""This leader must confirm a standby or rebuild a server, and its newest snapshot is too old for that."""

REPLAY_TIME = attrs.evolve(
    policy.REPLAY_TIME,
    obstacles=(*policy.REPLAY_TIME.obstacles, UNTRUSTED, STOPPING, NO_CHECKS, LACKS_DIGESTS, CANNOT_RESTORE, PROBATION),
    delays=(*policy.REPLAY_TIME.delays, CHECK_IS_FAR),
)
"""Replaces the node's row. It lacks `UNVERIFIED_REBUILD`, since the check that it awaits verifies the state."""

REPORTED_AS = {
    policy.GIVEN_UP: TIMED_SNAPSHOT_FAILED,
    CANNOT_RESTORE: TIMED_SNAPSHOT_FAILED,
    STOPPING: "it was stopping",
    policy.CANNOT_FORK: NO_CHILD,
    NEEDS_NO_TIMED_CHECKS: CHECKS_PAUSED,
    UNTRUSTED: CHECKS_PAUSED,
    PEER_NOT_SERVING: CHECKS_PAUSED,
    UNCOMPARED_REBUILD: CHECKS_PAUSED,
}
"""The obstacles of `TIMED_CHECK`, with the words that a server's report stores in the log. Others store `why`."""

TIMED_CHECK = Cause(Kind.TIMED, on_failure=OnFailure.GIVE_UP, obstacles=tuple(REPORTED_AS), delays=UNSAVABLE)
"""A protected plugin without digests has applied a command. The servers compare hashes of these snapshots."""
