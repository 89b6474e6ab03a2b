"""Correctness checks for simulations. The `…_truth` modules compare the servers with what really happened."""
