"""
The rules that keep changed code from changing the past. They are pure functions: `deployments` gathers the `Facts`,
and acts on the result.

The log stores calls, and not their effects. So the effect of an entry is defined by the code that was *active* at that
entry. An `Activate` entry names that code. Each server is in one `Stage`, and `MAY` says what it may do there.

**Confirmed states.** A state is *unconfirmed* once code that isn't active has applied an entry to it. Such a server
takes no snapshot, so each snapshot has a confirmed state. It keeps applying entries, since its state will often turn
out to be right. The state becomes confirmed by whichever of these comes first:

1. an equal exact digest in the log (`txraft.deploy.replicas.confirmation`)
2. a snapshot from a confirmed leader
3. a snapshot from a child that has run the source archive of the active code (`txraft.deploy.replays`)

**A plugin without digests** is confirmed only in the second and third way. Its cluster never waits for an operator:
nothing could prove a replay wrong, and an unprotected plugin would serve, too. See `lacks_evidence`.

Read the modules in this order. Each uses only earlier ones, and `txraft.sessions.active_code`, which compares codes.

- `peer_status` and `facts`: what a server hears from the others, and all that it knows.
- `own_code`: whether this server has the active code, and which entries are unconfirmed if it hasn't.
- `peer_codes`: which servers have the same code, and which code has a majority.
- `recording`: what an `Activate` entry records, and so what counts as code.
- `recovery`: what happens if no running server has a confirmed state.
- `switch`: the stages of a server, and the leader's steps from the old code to the new one.
- `snapshots`: when a server takes a snapshot for a deployment, and when it must take none.
"""
