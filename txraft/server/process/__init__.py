"""
Process-level concerns of a server: signals, logging, its supervisor, and commands that hang.

A command is never interrupted, since it could catch the exception, and replicas would diverge. Instead, a watchdog
thread reads the stack of a blocked reactor, and logs the call (`hangs`). If a shutdown has waited too long, that thread
exits the process as in a crash.
"""
