"""What a server says about itself: its status, what blocks it, its counters, and its memory and disk space."""
