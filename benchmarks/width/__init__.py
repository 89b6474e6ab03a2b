"""Many operations at two sizes, each beside a baseline. `__main__` prints the table, and `pairs` defines its rows."""
