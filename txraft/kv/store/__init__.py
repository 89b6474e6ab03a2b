"""All that runs in `apply`. A change here can make replicas differ, so it needs a new version: see `versions`."""
