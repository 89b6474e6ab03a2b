"""
Backward compatibility for programs written for earlier releases: import paths, argument names, defaults and flags.
"""
