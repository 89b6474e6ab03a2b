"""Benchmarks that compare txraft with other systems."""
