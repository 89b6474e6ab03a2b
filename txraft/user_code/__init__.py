"""
Says what the user's code consists of, so that a server notices when it changes.

`fingerprint` names the source, and `libraries` the distributions that it imports.
"""
