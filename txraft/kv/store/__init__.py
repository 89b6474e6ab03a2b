"""
Everything that runs in `apply`. A change here can make replicas diverge, so it needs a new version; see `versions`.

- The machine: `machine` applies what `entries` encodes. It uses `snapshots`, `digest`, and `scan` for SCAN's order.
- The state: `values` holds the keys, with the help of `containers`, `deadlines`, `capacity` and `garbage`.
- Commands: `commands` is the command table, `access` checks user permissions, and `resp` formats replies. Most commands
  are `calls`, implemented in `strings`, `hashes`, `sets`, `sorted_sets`, `expiry` and `objects`. These use `decimals`
  and `glob`.
- Scripts: `scripts` implements EVAL and `redis.call`. `interpreter` runs scripts, with `metering`, `reuse`,
  `lua_states` and `lua/`. `sandbox` runs version 2 scripts. `budget` and `costs` limit scripts and transactions.

The result of a command depends only on the log:

- Keys expire by the cluster's elapsed time, and all servers compute the store's size in the same way. The size limit is
  part of the state.
- A script or transaction has one budget, counted in steps and bytes, so every server stops it at the same point. The
  size of the budget is replicated too.
- Short scripts share a Lua state, but only if no script can distinguish it from a fresh state.
- `sandbox` replays the scripts of release 0.2, and must never change.
- The server that receives a request checks the user's permissions. Only scripts are checked on all servers, as they
  run.
"""
