"""Programs, files and frames of earlier releases still work."""
