"""`raftctl dev` in a terminal."""
