"""Typed machines for callers without the class: their description, and the mapping to JSON."""
