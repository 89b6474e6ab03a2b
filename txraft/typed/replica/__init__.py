"""
The pieces of a `TypedStateMachine`, which itself only executes entries and queries.

`running` has the class and the version that apply the next entry. `scheduler` runs the methods that no client calls.
`chunks` writes and reads snapshots. `offline_checks` reads the versions in a data directory without a replica.
"""
