"""
Requests of clients, from their arrival to their answer: waiting, forwarding, sessions, watches and stale reads.

- `intake` accepts or refuses each request. `proposals` and `reads` hold the requests that wait for their answer, and
  `waiters` deliver it.
- `admission`: the queue in which requests wait while the state machine is busy. `timeouts` takes a plugin's requests
  with a `timeout` through it.
- `forwarding`: a follower passes commands to the leader, and answers from its own state machine. So no results travel
  between servers.
- `watches`: a client names the result that it has seen, and waits for another one. It asks again only when its user
  wants the next value, so no values have to be queued. `wait_queues` lets those of idle workers sleep.
- `stale`: a stale query sends no message between servers. The server estimates the age of its state from the last
  message of the leader whose committed entries it has applied.
- `slow_queries`: a query that takes too long is interrupted, and runs again in a child process.
"""
