"""One machine in several versions of its code. Each module has a class `Till` that rewards a large sale differently."""
