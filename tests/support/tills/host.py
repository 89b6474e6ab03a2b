"""The files and the environment that the running command sees. `World` sets them before each call."""

SEEN = {}
