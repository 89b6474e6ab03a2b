"""The wire and disk formats: `codec` encodes messages and entries, and `framing` adds lengths and checksums."""
