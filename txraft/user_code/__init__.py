"""
Says what the user's code consists of, so that a server notices when it changes.

`fingerprint` names the source, and `libraries` the distributions that it imports.

`further` adds what else the import loads and reads. To learn that, `survey` runs `surveyor` in a fresh interpreter,
whose files are an `overlay`. `places` says which files are the user's, and `references` how to import the machine.
`loaded` and `staleness` notice files that have changed since this process imported them.
`originals` gives a migration's old class the files that it had.
"""
