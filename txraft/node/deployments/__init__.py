"""Changed code: which code may replay the log, the clean stop before a deployment, and migrations to a new class."""
