"""Rules for the repository itself: imports, docs, generated files and versions."""
