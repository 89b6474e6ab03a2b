"""
What a user declares: `Machine`, its methods, parts, hooks, timers and transactions.

- A part is a machine nested in another one. A machine's parts are one flat table of paths (`parts`). So calls,
  snapshots and digests see only longer names, and the core knows nothing of parts.
- A part's `version` belongs to the user, who may subclass it. What txraft's own parts do changes only with their
  revision (`revisions`). If a revision adds a name that a subclass has already, the subclass wins.
- A hook is code, not state. A part finds it in its owners' classes, so snapshots and migrations need no rule for it.
- With a database, a command that raises is rolled back. txraft's other parts then undo their changes, too
  (`transactions`).
- If an enum is renumbered, the tags of the methods that use it are marked (`numbering`). Tags with the members' names
  would need no marks, but would break old clients.
"""
