"""
What a server says about itself: its status, what blocks it, its counters, and its memory and disk space.

The hot path counts batches, in plain integers (`meters`). `prometheus_client` sees these numbers only at a scrape.
"""
