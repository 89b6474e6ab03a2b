"""Benchmarks of the cost of a single request."""
