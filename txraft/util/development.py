"""The little that other packages need to know of `raftctl dev`, which lives in `txraft.dev`."""

is_on = False
"""
`raftctl dev` sets this before the server imports the user's code. Read it as `development.is_on`, at the time of use.

It isn't a key or a variable of the environment, so it can't reach production with a copied configuration.
"""

COPIES_DIR = ".reload"
"""Beside the servers' directories. `--reload` keeps the code there that it may have to start again."""
