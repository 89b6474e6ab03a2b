"""
What a user declares: `Machine`, its methods, parts, hooks, timers and transactions.

- A part is a machine nested in another machine. All parts are flattened into one table of paths (`parts`), so calls,
  snapshots and digests see only longer names, and the core knows nothing about parts.
- A part's `version` belongs to the user, who may subclass the part. The behaviour of txraft's built-in parts changes
  only with their revision (`revisions`). If a revision adds a name that a subclass already has, the subclass wins.
- A hook is code, not state. A part looks it up in its owners' classes, so snapshots and migrations needn't handle
  hooks.
- A command that raises an exception is rolled back, in the user's machine and in all parts (`transactions`).
- If an enum or a named tuple is renumbered, the tags of the methods that use it are altered with a mark (`numbering`).
  Tags that included the members' names would need no marks, but would break old clients.
"""
