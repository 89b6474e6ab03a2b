"""The key-value store with real Redis clients."""
