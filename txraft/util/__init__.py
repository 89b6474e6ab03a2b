"""Small helpers that know nothing of Raft."""
