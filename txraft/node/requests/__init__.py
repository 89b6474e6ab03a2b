"""
Requests of clients, from their arrival to their answer: waiting, forwarding, sessions, watches and stale reads.

- `intake` admits each request, and `pending` has those that wait.
- `forwarding`: a follower passes commands to the leader, and answers from its own state machine. So no results travel
  between servers.
- `watches`: a client names the result that it has seen, and waits for another one. It asks again only when its user
  wants the next value, so nobody has to queue values.
- `stale`: such a query sends no message between servers. A server knows how old its state can be, from the leader's
  last message whose committed entries it has applied.
- `slow_queries`: a query that takes too long is interrupted, and runs again in a child process.
"""
