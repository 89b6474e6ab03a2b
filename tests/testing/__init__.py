"""Tests of `txraft.testing`: the simulator, its checks, and `InMemory`."""
