"""
Feeds of numbered events. `state` is the replicated state machine, and `following` is the client side.

The servers know nothing about a follower. It watches a query for the *page* of events after its last number, so a slow
follower holds back nobody, and all followers that have caught up share one watch.

A number is never used twice. A restore loses the end of the history, so the numbers then jump to the token floor
(`txraft.typed.versions.token_floor`). The numbers that were jumped over are a *gap*, which no follower may cross.
"""
