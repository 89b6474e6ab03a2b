"""
Everyday Python in a typed class, compared with a plain object that never restarts.

`types` and `classes` are the tables, and `running` runs their programs.
"""
