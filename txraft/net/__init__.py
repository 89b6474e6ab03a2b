"""
Connections between the servers of a cluster.

`peers` sends and receives messages, and is where to start. It uses `dialling`, `accepting` and `probing`. `handshake`
has the rules for which servers may talk to this one. `snapshot_links` sends and receives snapshots. `connections` and
`tcp` are what they share, such as timeouts and the back-off between attempts to dial. `addresses` reads and writes
host:port.

`tls` encrypts these connections, and those of clients. `certificates` makes what it needs, and `client_tls` is for
clients without Twisted.
"""
