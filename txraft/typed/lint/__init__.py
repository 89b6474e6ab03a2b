"""Lints a user's machine class: warns about code that is accepted, but may not do what its author expects."""
