"""
Connections between the servers of a cluster.

`peers` sends and receives messages, and is where to start. It uses `dialling`, `accepting` and `probing`. `handshake`
has the rules for which servers may talk to this one. `snapshot_links` sends and receives snapshots. `connections` and
`tcp` are what they share, such as timeouts and the back-off between attempts to dial. `addresses` reads and writes
host:port, and `lookups` resolves host names. `exchanges` carries the requests of servers that want to join.

`tls` encrypts these connections, and those of clients, with `records` for their data. `certificates` makes what it
needs, and `client_tls` is for clients without Twisted.

- With TLS, a certificate names its servers' ids. Both sides refuse a server that introduces itself as another one,
  before they take any message. `tls` wraps ports and endpoints, so links don't know whether they are encrypted.
- A server confirms what arrives. A link on which nothing is confirmed for a second is dialled again, since TCP may wait
  much longer before it repeats lost packets.
- `write_now` offers data to the socket in the turn that produced it, while Twisted's `write` does so a turn later. Each
  read ends a batch, so a busy connection reads 256 KiB at a time.
"""
