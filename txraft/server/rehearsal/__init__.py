"""
`raftctl rehearse`: replays the recent history with the active code and with a new release, and compares the outcomes.

- `command` has the command line and the report's text.
- `window` chooses the *window*, the range of entries to compare.
- `rehearsing` lets `txraft.server.history` compute the state before the window. Two children then restore that state,
  and apply the window in lockstep.
- `child` is the main program of these children. Only they run the user's code, confined by `txraft.server.isolation`.
  `txraft.typed.rehearsal` has their knowledge of typed classes.
"""
