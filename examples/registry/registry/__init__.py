"""A registry of leases: protobuf commands behind twisted.web. See docs/state-machine.md."""
