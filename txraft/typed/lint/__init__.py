"""
Lints a user's machine class: refuses code that would corrupt the state, and warns about other likely mistakes.

`commands` runs the source check, whose findings stop a server. `variables` watches the running code. The other modules
read the class's declarations before it starts.
"""
