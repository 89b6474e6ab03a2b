"""Helpers for the scripts in `benchmarks.state`."""
