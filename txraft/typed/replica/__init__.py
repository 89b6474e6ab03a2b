"""
The components of `TypedStateMachine`, which itself only executes entries and queries.

`running` holds the class and the version that apply the next entry. `scheduler` runs timers and `@on_leader` methods.
`chunks` writes and reads snapshots. `offline_checks` reads the versions in a data directory without building a replica.
`sql_calls` has the transactions, slow queries and scripts of a machine with a `Database`.
"""
