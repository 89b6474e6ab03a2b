"""Whether this process is a server of `raftctl dev`."""

is_on = False
"""
`raftctl dev` sets this before the server imports the user's code. Read it as `development.is_on`, at the time of use.

It isn't a key or a variable of the environment, so it can't reach production with a copied configuration.
"""
