"""
State machines with typed methods: `Machine`, `command` and `query`. Import them from `txraft`.

`state_machine` adapts such a class to a Raft node, and `port` serves it to clients. ARCHITECTURE.md traces one call
through both. They are built on these packages, from the lowest layer up: `values`, `calls`, `model`, `snapshots`,
`versions`, `replica`, `lint` and `json`. `startup` checks a class against the stored data, and `admin` is for
operators.

Each server counts its own calls of each method, and samples the run time of frequently called methods (`counts`).
"""
