"""What simulated servers run on: clock, disks, network and child processes. `cluster` puts them together."""
