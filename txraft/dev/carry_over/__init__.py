"""
For `raftctl dev --reload`: converts a stopped cluster's data for an edited class that a deployment would refuse.

- `cluster` reads the servers' last state, and installs the converted state on each of them as a snapshot.
- `state` decides which attributes and parts the new class can keep, and reports the data that is lost.
- `classless` reads the stored values without their old classes, and `values` converts them to the new types.
- `rows` does the same for the tables of a `Database`.
"""
