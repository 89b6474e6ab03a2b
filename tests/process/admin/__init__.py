"""What operators use: raftctl, the manhole, the dashboard and Prometheus."""
