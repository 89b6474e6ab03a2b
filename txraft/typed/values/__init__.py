"""Values of a declared type: which types are allowed in the state, how they are described, and how they are encoded."""
