"""
The manhole: an interactive prompt inside a running server, over telnet or ssh. It is off by default.

`telnet` authenticates users with `passwords`, and `ssh` with public keys. `terminal` and `python_mode` are the two
prompts. `commands` defines and runs the commands.
"""
