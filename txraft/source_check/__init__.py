"""
Refuses a state machine whose source shows that it would silently corrupt its state. `check` is the entry point.

The check runs none of the user's code, and imports none of it. Instead, `interpreter` steps through the syntax trees of
the commands, and of the user's functions that they call, with abstract `values`:

- A value's *labels* say what it depends on: an `Origin` such as a clock, a part of the `State`, or a `Variable`.
- Its *place* says whether it is an object in the state or in a variable, so that changing it changes that.
- The labels that reach the state, a result or a decision about them are *used*. `ledger` turns those into findings.

`library` describes Python's own functions, and `models` those of pydantic. `contents` infers what the state's objects
hold, `dispatch` the handlers behind a computed name, and `storing` the values that no snapshot can hold. `memos` and
`raises` recognize harmless idioms. `plugins` and `txraft.typed.lint.commands` list the methods to start from. For a
plugin, `omissions` finds what its snapshots lose, and `undeclared` the interfaces that it doesn't declare. `sql`
collects a class's statements for `--check-config`.

A false refusal blocks an upgrade, so whatever the check can't resolve counts as harmless.
"""
