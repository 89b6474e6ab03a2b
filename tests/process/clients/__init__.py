"""Typed and HTTP clients of real servers."""
