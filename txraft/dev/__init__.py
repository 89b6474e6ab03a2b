"""
`raftctl dev`: runs a whole cluster on one host, and can reload it after each of a developer's edits.

This package is the top layer. Only `raftctl` refers to it, so a production server never imports it.

For the `raftctl dev` process itself, start reading at `command`. `cluster` runs the servers, and `reloading` deploys
the code after each save. `server_logs` and `terminal` handle the developer's output and input.

Each server process runs `server`, and talks to `raftctl dev` through `channel`. In that process, `prompt` is the
debugger, and `carry_over` converts the data for a class that a deployment would refuse. `watching` finds the files to
watch. `lifeline` stops the server and its children if `raftctl dev` is killed.
"""
