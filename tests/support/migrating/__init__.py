"""Two versions of a bank. The second one has a migration from the first."""
