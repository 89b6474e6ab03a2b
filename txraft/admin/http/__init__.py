"""
The HTTP admin port. Start reading at `service`.

`api` has the routes under `/v1`, `schema` has their types, and `page` serves the dashboard. A feature declares its own
routes with `route`.
"""

FILE_TYPE = "application/octet-stream"
"""The content type of a backup."""

CLUSTER_HEADER = "Txraft-Cluster"
"""The response header with the cluster id."""

FREQUENT = ("/v1/backup/prepare", "/v1/locks/acquire", "/v1/locks/renew", "/v1/log/search", "/v1/methods", "/v1/watch")
"""Routes that are logged only if they fail, because each lock holder, waiter and watch calls them every few seconds."""

RELAYED_READS = {
    *("/v1/members", "/v1/members/plan", "/v1/progress", "/v1/read_index", "/v1/users"),
    *("/v1/methods", "/v1/watch", "/v1/sql", "/v1/sql/tables"),
    *("/v1/jobs", "/v1/jobs/failed", "/v1/jobs/waiting", "/v1/jobs/running"),
}
RELAYED = RELAYED_READS | {
    *("/v1/members/add", "/v1/members/remove", "/v1/members/replace", "/v1/members/move", "/v1/members/cancel"),
    *("/v1/transfer", "/v1/snapshot", "/v1/check", "/v1/rebuild", "/v1/migrate"),
    *("/v1/users/add", "/v1/users/change", "/v1/users/remove"),
    *("/v1/call", "/v1/sql/write", "/v1/jobs/put", "/v1/jobs/cancel", "/v1/jobs/retry", "/v1/jobs/drop"),
    *("/v1/locks/acquire", "/v1/locks/renew", "/v1/locks/release", "/v1/locks/once", "/v1/locks/finish"),
}
"""
All routes that the leader executes on behalf of another member. A test compares both sets with the column `relay` of
the routes, which raftctl doesn't import, so that it starts quickly.

The routes for the machine's data are relayed only by a server that can't serve results itself, such as a standby.
"""
