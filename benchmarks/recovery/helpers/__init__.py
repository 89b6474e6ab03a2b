"""Helpers for the scripts in `benchmarks.recovery`."""
