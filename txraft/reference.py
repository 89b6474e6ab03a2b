"""The path of release 0.1 for `txraft.config.reference`."""

from txraft.config.reference import render_reference

__all__ = ["render_reference"]

if __name__ == "__main__":
    print(render_reference(), end="")
