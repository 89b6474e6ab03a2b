"""`hold` and `work` with each kind of client, at a real server in a thread of this process."""
