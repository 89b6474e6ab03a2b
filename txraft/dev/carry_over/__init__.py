"""
For `raftctl dev --reload`: gives the data of a stopped cluster to a class that a deployment would refuse.

- `cluster` reads the servers' last state, and gives each of them the new one as a snapshot.
- `state` decides what the new class keeps of each attribute and part, and names the rest.
- `classless` reads the stored values without their old classes, and `values` turns them into those of the new types.
- `rows` does the same for the tables of a `Database`.
"""
