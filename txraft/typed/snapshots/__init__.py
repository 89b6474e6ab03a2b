"""
Serializes the whole state of a typed machine as snapshot chunks, and hashes it as a digest.

A snapshot stores the actual values, regardless of their annotations. A restart therefore doesn't change the state, and
a value of the wrong type doesn't prevent a snapshot. `image` defines the format.
"""
