"""Helpers for the scripts in `benchmarks.hot_path`."""
