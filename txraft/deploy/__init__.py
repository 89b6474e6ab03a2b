"""
Changed code: which code may replay the log, the clean stop before a deployment, and migrations to a new class.

Start at `rules`, which are pure. ARCHITECTURE.md follows one deployment through the other modules.

- The active code is the code that gives results to clients. So it changes when the last voter with the old code leaves.
  A cluster never goes back to a lower version: old code can't tell whether a number means cents or dollars.
- A switch takes two entries. The first activates the code. The second activates its versions, and is a command, since
  only commands reach the machine. No server serves between the two.
- A leader that may lack the active code stops the cluster's clock (`Raft.holds_time`), so that no timer fires during a
  switch.
- Source never travels in a log, a snapshot or a backup, so none of these can make a server run code. Each voter keeps
  its own copy of the source, and replays its log with that copy in a child process (`replays`). Only a leader sends
  snapshots, so a confirmed server must become the leader before it can share its state.
- A clean stop records the last entry that the server has served (`stopping`). When all members have such a record, any
  code may apply the later entries, since no client has seen their effect. Code with a higher version still prefers a
  replay by the old code. It would otherwise drop its writes to new fields, which the old version lacks.
"""
