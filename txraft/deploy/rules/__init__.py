"""
The rules that keep changed code from altering the effect of past commands. They are pure functions: `deployments`
collects the `Facts`, and acts on the result.

The log stores calls, not their effects. So the effect of an entry is defined by the code that was *active* at that
entry, which an `Activate` entry names. Each server is in one `Stage`, and `MAY` lists what it may do in that stage.

**Confirmed states.** A state is *unconfirmed* once code that isn't active has applied an entry to it. A server with
such a state takes no snapshot, so every snapshot contains a confirmed state. The server keeps applying entries, since
its state will often turn out to be correct. The state becomes confirmed by whichever of these comes first:

1. an equal exact digest in the log (`txraft.deploy.replicas.confirmation`)
2. a snapshot from a confirmed leader
3. a snapshot from a child process that has run the source archive of the active code (`txraft.deploy.replay.replays`)

**A plugin without digests** can be confirmed only in the second and third way. Its cluster never waits for an operator,
because nothing could prove a replay wrong, and an unprotected plugin would keep serving too. See `lacks_evidence`.

Read the modules in this order. Each uses only earlier ones, and `txraft.sessions.active_code`, which compares versions
of the code.

- `peer_status` and `facts`: what a server receives from its peers, and all inputs of the rules.
- `own_code`: whether this server has the active code, and which entries are unconfirmed if it doesn't.
- `peer_codes`: which servers have the same code, and which code has a majority.
- `recording`: what an `Activate` entry records, and so what counts as code.
- `recovery`: what happens if no running server has a confirmed state.
- `switch`: the stages of a server, and the leader's steps from the old code to the new code.
- `snapshots`: when a server takes a snapshot for a deployment, and when it must not take any.
"""
