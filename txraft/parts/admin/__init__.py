"""
What the operations on jobs, locks and schedules share. Each part's own are in its `admin` package.

`overview` has the route and the metrics that cover all three. `requests` calls a part's methods, either in a server
(`local`), or in raftctl, which then acts as an ordinary client (`client_port`).
"""
