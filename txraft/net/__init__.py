"""
Connections between the servers of a cluster.

Start with `peers`, which sends and receives messages using `dialling`, `accepting` and `probing`. `handshake` decides
which servers may talk to this one. `snapshot_links` sends and receives snapshots. `connections` and `tcp` contain the
shared code, such as timeouts and the back-off between connection attempts. `addresses` parses and formats host:port,
and `lookups` resolves host names. `exchanges` carries the requests of servers that want to join.

`tls` encrypts both these connections and client connections, and uses `records` as the fast path for their data.
`authority` creates the certificates, `trust` selects the trusted authorities, and `client_tls` provides TLS for clients
that don't use Twisted. Without TLS, `accounts` keeps the host's other accounts away from a port, and `socket_owners`
identifies them.

- With TLS, a certificate lists the server ids that may use it. Both sides refuse a server that claims a different id,
  before they accept any message. `tls` wraps ports and endpoints, so links don't know whether they are encrypted.
- A server confirms the data that it receives. If nothing is confirmed on a link for a second, the sender reconnects,
  since TCP may wait much longer before it retransmits lost packets.
- `write_now` passes data to the socket in the reactor turn that produced it, while Twisted's `write` does so a turn
  later. Each read ends a batch, so a busy connection reads 256 KiB at a time.
"""
