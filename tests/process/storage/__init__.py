"""Snapshots, backups and the history, on real disks."""
