"""A server as a process: its start, signals, logs and resources, alone or embedded."""
