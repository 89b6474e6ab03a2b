"""Requests of clients, from their arrival to their answer: waiting, forwarding, sessions, watches and stale reads."""
