"""
Client requests, from their arrival to their answer: queueing, forwarding, sessions, watches and stale reads.

- `intake` accepts or refuses each request. `proposals` and `reads` hold the pending requests, and `waiters` deliver
  their answers.
- `admission`: the queue in which requests wait while the state machine is busy. `timeouts` passes a plugin's requests
  that have a `timeout` through this queue.
- `forwarding`: a follower forwards commands to the leader, and answers from its own state machine. So no results travel
  between servers.
- `watches`: a client states which result it has seen, and waits for a different one. It asks again only when its user
  wants the next value, so no values have to be queued. `wait_queues` suspends the watches of idle workers.
- `stale`: a stale query needs no messages between servers. The server estimates the age of its state from the last
  leader message whose committed entries it has applied.
- `slow_queries`: a query that takes too long is interrupted, and runs again in a forked child.
"""
