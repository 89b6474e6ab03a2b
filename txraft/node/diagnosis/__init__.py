"""What a server says about itself: its status, what blocks it, and its memory and disk space."""
