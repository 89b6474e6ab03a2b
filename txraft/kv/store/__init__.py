"""
All that runs in `apply`. A change here can make replicas differ, so it needs a new version: see `versions`.

- The machine: `machine` applies what `entries` encodes. It has `snapshots`, a `digest`, and `scan` for SCAN's order.
- The state: `values` has the keys, with `containers`, `deadlines`, `capacity` and `garbage`.
- Commands: `commands` is their table, `access` has the rights of users, and `resp` the replies. Most are `calls`, in
  `strings`, `hashes`, `sets`, `sorted_sets`, `expiry` and `objects`. These use `decimals` and `glob`.
- Scripts: `scripts` has EVAL and `redis.call`. `interpreter` runs them, with `metering`, `reuse`, `lua_states` and
  `lua/`. `sandbox` runs those of version 2. `budget` and `costs` limit scripts and transactions.

The result of a command depends only on the log:

- Keys expire by the cluster's elapsed time, and the store counts its size alike on all servers. Its limit is part of
  the state.
- A script or transaction has one budget, counted in steps and bytes, so every server stops it at the same point. The
  size of the budget is replicated, too.
- Short scripts share a Lua state, but only where no script can tell that from a new one.
- `sandbox` replays the scripts of release 0.2, and must never change.
- The server that takes a request checks the user's rights. Only scripts are checked on all servers, as they run.
"""
