"""Elections, members and the cluster's identity, under kills, pauses and bad networks."""
