"""
Lints a user's machine class: warns about code that is accepted, but may not do what its author expects.

`variables` watches the running code. The other modules read the class and its source before it starts.
"""
