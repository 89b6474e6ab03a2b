"""The clients and operators of a simulated run, and the state machines that they use."""
