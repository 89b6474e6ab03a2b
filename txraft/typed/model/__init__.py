"""What a user declares: `Machine`, its methods, parts, hooks, timers and transactions."""
