"""Bytes for the network and the disk: `codec` encodes messages and entries, `framing` adds lengths and checksums."""
