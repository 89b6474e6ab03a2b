"""Real servers get changed code, classes and tables, and compare their replicas."""
