"""Helpers that the benchmarks of several subjects share."""
