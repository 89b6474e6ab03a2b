"""
Changed code: which code may replay the log, the clean stop before a deployment, and migrations to a new class.

Start at `rules`, which are pure. ARCHITECTURE.md follows one deployment through the other modules.

- The active code is the code that gives results. So it changes when the last voter with the old code leaves. Going back
  to a lower version is no option: old code can't tell whether a number means cents or dollars.
- Code and versions are two entries, since only a command reaches the machine. Nobody serves between them.
- A leader that may lack the active code stops the cluster's clock (`Raft.holds_time`), so no timer fires between two
  codes.
- Source never travels in a log, a snapshot or a backup, so none of these can make a server run code. Each voter keeps
  its own copy, and runs its own child (`replays`). Only a leader sends snapshots, so a confirmed server becomes the
  leader first.
- A clean stop notes how far the server has served (`stopping`). When all members have such a note, any code may apply
  the later entries, since no client has seen their effect. Code with a higher version still prefers a child, since it
  would drop its writes to additions.
"""
