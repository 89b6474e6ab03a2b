"""
Refuses a state machine whose source shows that it would silently corrupt its state. `check` is the entry point.

The check runs none of the user's code, and imports none of it. Instead, `interpreter` steps through the syntax trees of
the commands, and of the user's functions that they call, with abstract `values`:

- A value's *labels* say what it depends on: an `Origin` such as a clock, a part of the `State`, or a `Variable`.
- Its *place* says whether it is an object in the state or in a variable, so that changing it changes that.
- The labels that reach the state, a result or a decision about them are *used*. `ledger` turns those into findings.

`plugins` and `txraft.typed.lint.commands` list the methods to start from, and enter each through a `run`, which holds
what all calls share. Each call is an `interpreter`, which handles the syntax, on a `frame`, which records the effects.

- Input: `source` provides the syntax trees, and `names` reads the real objects.
- Meaning: `lookups` resolves names and attributes, and `dispatch` computed names. `construction` builds the user's
  objects, and `contents` infers what the state holds. `library` describes Python's functions, and `models` pydantic's.
- Rules: `storing` finds values that no snapshot can hold, `raises` judges an exception that follows a change, and
  `memos` recognizes harmless caches. For a plugin, `omissions` finds what its snapshots lose, and `undeclared` the
  interfaces that it doesn't declare.

`sql` reuses the interpreter to collect a class's statements for `--check-config`.

A false refusal blocks an upgrade, so whatever the check can't resolve counts as harmless.
"""
