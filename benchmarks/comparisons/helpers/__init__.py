"""Helpers for the scripts in `benchmarks.comparisons`."""
