"""A server's self-diagnosis: its status, the problems that block it, and its memory and disk space."""
