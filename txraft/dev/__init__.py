"""
`raftctl dev`: a whole cluster on one host, which can follow a developer's edits.

This package lies on top of all others. Only `raftctl` names it, so no server in production imports it.

In the process of `raftctl dev`, start at `command`. `cluster` runs the servers, and `reloading` deploys the code after
each save. `server_logs` and `terminal` have what the developer sees and types.

Each server's process runs `server`, and talks to the command through `channel`. There, `prompt` is the debugger, and
`carry_over` converts the data for a class that a deployment would refuse. `watching` finds the files to watch.
`lifeline` stops the server and its children if the command is killed.
"""
