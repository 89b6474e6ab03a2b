"""Benchmarks of a large state and its deployments."""
