"""The environment of simulated servers: clock, disks, network and child processes. `cluster` puts them together."""
