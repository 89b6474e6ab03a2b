"""
How a class changes while its data lives on: versions, additions and migrations.

- All servers change the versions of a machine and its parts at one entry. Until then, they refuse the same calls.
  `schemas` says what may change. If the servers refuse a call of a newer client, the client sends it again in the form
  of the old class, provided that the values fit.
- Until a version is active, a confirmation resets its new attributes (`additions`). So what a standby writes to
  them stays out of the state. New fields are left out of digests. So if such a field holds data, an equal digest
  doesn't confirm the server.
- A migration is two entries (`migration_entries`). The second one says "switched" only if all members report the same
  digest. A replay obeys that entry and checks the digest, so an edited method can't change the past. To give values
  their new classes, txraft writes them as a snapshot, and reads that with the new code (`run_migration`).
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.typed.versions.schemas", "txraft.typed.calls.prefixes")
