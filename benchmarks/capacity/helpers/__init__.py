"""Helpers for the scripts in `benchmarks.capacity`."""
