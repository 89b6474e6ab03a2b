"""Runs the simulation that a seed stands for."""

from txraft.testing.simulation import ALL, Options, run_options


def run_seed(seed, profile=ALL):
    """Run one seed and return its `Report`. See `run_options` for errors."""
    return run_options(Options.expand(seed, profile))
