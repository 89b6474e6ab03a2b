"""
Keeps the replicas right while the user's code changes. This is a short lesson; ARCHITECTURE.md has a tour.

**The problem.** Raft gives each server the same log, and the log holds calls, not their effects. Say that a bank has
acknowledged `deposit(5000)`, and its next release ignores amounts above 1,000. A server that restarts with that release
and replays its log loses the deposit. Raft notices nothing, since the log is intact.

**Active code.** So the log also says which code applies it. A *fingerprint* is a hash of the source
(`txraft.user_code`), and an `Activate` entry makes one fingerprint the *active code*. Only that code answers clients.

**Standby.** A server that starts with other code votes and stores entries, but passes calls to the leader. It applies
entries with its own code, so its state is *unconfirmed*: it may be wrong, and gets into no snapshot (`tracked_state`).

**Confirmation.** A server with a confirmed state is a *verified replica*. A standby becomes one in three ways:

1. At a *check*, which is an entry, each server hashes its state. An equal *digest* confirms it (`replicas`).
2. It takes the snapshot of a verified replica. Only a leader sends snapshots, so that replica must first lead.
3. If no verified replica runs, a child process replays the log with the old code (`replays`). For that, each server
   keeps the source that it has run (`source_archive`). Source never travels in a log, a snapshot or a backup, so none
   of these can make a server run code.

A replay can go wrong even with the right source, such as in another environment. So servers store *result checksums* of
the calls since the last digest, and each replay must repeat them (`checksums`, `verifier`).

**The switch.** When the last voter with the old code leaves, a confirmed leader activates the code that a majority has.
A second entry activates the class's `version`. It is a command, since only commands reach the machine. Until then, no
server serves, and the cluster's clock stands still, so that no timer fires. A cluster never goes back to a lower
version: old code can't tell whether a number means cents or dollars. If the state must be converted, all servers do so
at one entry (`migrations`).

**A clean stop** records the last entry that the server has served (`stopping`). When all members have such a record,
any code may apply the later entries, since no client has seen their effect. Code with a higher version still prefers a
replay by the old code. It would otherwise drop its writes to new fields, which the old version lacks.

Read `rules` first: its pure functions decide which server serves, which state counts, and when to switch. `deployments`
gathers their facts and acts, with the state in `standby` and `override`. `hand_over` is the state machine by which the
last server with the old code stops. `reporter` tells operators. `protection` connects all of this to the hooks of a
node, and `raft_node` makes the public class of both.

All loggers keep the names that they had in earlier releases.
"""
