"""
Collects the evidence for a replay of the log, and replays it with old code. `txraft.deploy.verification` judges the
outcome.

`checksums` compares the results of replayed calls with the original ones. `verifier` sends these checksums to the
peers, and stores them in `checksum_file`.

`replays` decides when a child process replays the log with the source archive, and `replay_job` is that child's work.
For a plugin without digests, `control_run` first tests whether a child can reproduce the server's state at all, and
`same_state` avoids a `restore` that wouldn't change it. `initial_state` resets a plugin's own files before a replay.
"""
