"""Locks, jobs, schedules and SQL, with real holders and workers."""
