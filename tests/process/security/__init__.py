"""TLS, users and unknown peers."""
