"""
State machines with typed methods: `Machine`, `command` and `query`. Import them from `txraft`.

`state_machine` serves such a class to a node, and `port` to clients. ARCHITECTURE.md follows one call through both.
They rest on these packages, from the bottom up: `values`, `calls`, `model`, `snapshots`, `versions`, `replica`, `lint`
and `json`.

Each server counts its own runs of each method, and samples the time of a busy one (`counts`).
"""
