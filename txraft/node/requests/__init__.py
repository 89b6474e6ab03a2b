"""Requests of clients, from their arrival to their answer: waiting, forwarding to the leader, sessions and watches."""
