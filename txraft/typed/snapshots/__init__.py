"""
The whole state of a typed machine: as the chunks of a snapshot, and as a digest.

A snapshot stores the actual values, whatever their annotations say. So a restart changes nothing, and a value of a
wrong type blocks no snapshot. `image` has the format.
"""
