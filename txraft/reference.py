"""Compatibility alias: the import path that `txraft.config.reference` had in release 0.1."""

from txraft.config.reference import render_reference

__all__ = ["render_reference"]

if __name__ == "__main__":
    print(render_reference(), end="")
