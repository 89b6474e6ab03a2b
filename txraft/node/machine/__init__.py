"""
Drives the state machine.

- `state` applies committed entries to the machine and to the client sessions, and restores both from a snapshot.
- `applier` decides how many entries are applied at a time, so that heartbeats are never late.
- `timers` appends an entry when one of the machine's timers is due.
"""
