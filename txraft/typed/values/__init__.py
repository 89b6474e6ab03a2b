"""Values of a declared type: which types may be state, how they are described, and how they become bytes."""
