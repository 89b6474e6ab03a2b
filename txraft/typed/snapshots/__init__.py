"""The whole state of a typed machine: as the chunks of a snapshot, and as a digest."""
