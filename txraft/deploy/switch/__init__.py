"""
What a server does before and during a switch to new code. `txraft.deploy.rules.switch` makes the decisions.

- `standby`: the bookkeeping of a server whose code isn't active yet.
- `plugin_relay` forwards a plugin's calls from a standby to the leader, and `result_codec` encodes their results.
  `result_check` warns in tests and in development about results that it can't encode.
- `hand_over`: the state machine that stops the last server with the old code.
- `stopping` saves the state at a clean stop.
- `migrations` converts the state to a new class, on all servers at the same entry.
"""
