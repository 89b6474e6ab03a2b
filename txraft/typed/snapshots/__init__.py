"""
Serializes the whole state of a typed machine as snapshot chunks, and hashes it as a digest.

A snapshot stores the actual values, regardless of their annotations. A restart therefore doesn't change the state, and
a value of the wrong type doesn't prevent a snapshot.

| module | job |
|---|---|
| `image` | defines the format of a snapshot, and serializes the attributes of one class |
| `writer`, `reader`, `scalars` | write and read the columns |
| `storable`, `unwritable` | decide what a snapshot can hold, and explain what it can't |
| `set_order` | orders a set's items in the same way in every process |
| `completion`, `conversion` | finish a restored state, and adapt it to changed annotations |
| `digest`, `contents`, `digest_format` | hash a state: the walk, what is hashed of each value, and the bytes |
| `initial` | stores initial values |
"""
