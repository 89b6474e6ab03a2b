"""The few facts about `raftctl dev` that other packages need. The command itself is in `txraft.dev`."""

is_on = False
"""
Whether this server was started by `raftctl dev`, which sets this before the user's code is imported.

Read it as `development.is_on` at the time of use. It is deliberately not a key or an environment variable, so that it
can't reach production through a copied configuration.
"""

COPIES_DIR = ".reload"
"""
The directory, next to the servers' directories, where `--reload` keeps copies of code that it may have to run again.
"""
