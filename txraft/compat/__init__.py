"""What keeps programs for an earlier release working: import paths, argument names, defaults and flags."""
