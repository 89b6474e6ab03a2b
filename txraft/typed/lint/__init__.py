"""Warnings about a class that is accepted, but may not do what its author expects."""
