"""
All that runs in `apply`. A change here can make replicas differ, so it needs a new version: see `versions`.

- The machine: `machine` applies what `entries` encodes. It has `snapshots`, a `digest`, and `scan` for SCAN's order.
- The state: `values` has the keys, with `containers`, `deadlines`, `capacity` and `garbage`.
- Commands: `commands` is their table, `access` has the rights of users, and `resp` the replies. Most are `calls`, in
  `strings`, `hashes`, `sets`, `sorted_sets`, `expiry` and `objects`. These use `decimals` and `glob`.
- Scripts: `scripts` has EVAL and `redis.call`. `interpreter` runs them, with `metering`, `reuse`, `lua_states` and
  `lua/`. `sandbox` runs those of version 2. `budget` and `costs` limit scripts and transactions.
"""
