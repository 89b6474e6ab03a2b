"""Tools that judge txraft itself, such as exhaustive searches, planted bugs and fuzzers, and their own tests."""
