"""
What a server does as a process: its signals, its log, its supervisor, and a command that never ends.

A command is never interrupted, since it could catch the exception, and replicas would differ. Instead, a thread reads
the stack of a blocked reactor, and logs the call (`hangs`). If a stop has waited for too long, that thread ends the
process as in a crash.
"""
