"""
The client through which a program calls its embedded server, if that runs a typed class. Start at `own_client`.

It is the ordinary client, connected to the ordinary client port in memory (`direct`). So permissions, limits and
quarantine are implemented only once. `own_reads` is a fast path for stale queries, and `blocking` makes the calls of a
plain `with serve(...)`.
"""
