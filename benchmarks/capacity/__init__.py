"""Benchmarks of a busy cluster."""
