"""
How a class changes while its data lives on: versions, additions and migrations.

- All servers change the versions of a machine and its parts at one entry. Until then, they refuse the same calls.
  `schemas` says what may change. A client with the new class sends a refused call again as the old class would, if the
  values allow that.
- Until a version is active, its new attributes are reset after each command (`additions`). So a standby's writes to
  them stay out of the state. A digest that leaves out a filled field confirms no server.
- A migration is two entries (`migration_entries`). The second one says "switched" only if all members report the same
  digest. A replay obeys that entry and checks the digest, so an edited method can't change the past. Values change
  their classes by passing through a snapshot (`run_migration`).
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.typed.versions.schemas", "txraft.typed.calls.prefixes")
