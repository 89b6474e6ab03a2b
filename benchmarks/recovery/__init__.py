"""Benchmarks of the time to recover after a crash or a stop."""
