"""`library` is a module that txraft takes for an installed library, so that it doesn't rewrite its code."""

import collections
import sys
import types

SOURCE = """
import functools
import sortedcontainers

def fill(items):
    items.append("filled")

class Filler:
    calls = 0

    def __lshift__(self, items):
        fill(items)

    __rrshift__ = __getitem__ = __ilshift__ = __lshift__

    def __setitem__(self, key, items):
        self.target = items

    def run(self):
        fill(self.target)

def fill_each(source):
    for items in source() if callable(source) else source:
        fill(items)

def call(function, *arguments):
    return function(*arguments)

INDEX = sortedcontainers.SortedList()

def index(item):
    INDEX.add(item)

def ignore(anything):
    pass

def fill_row(machine):
    fill(machine.rows[2].tags)

class Cache:
    def __init__(self):
        self.values = {}

    def __getitem__(self, key):
        return self.values[key]

    def __setitem__(self, key, value):
        self.values[key] = value

    def __delitem__(self, key):
        del self.values[key]

class Metric:
    def __init__(self):
        self.values = {}

    def count(self, name):
        self.values[name] = self.values.get(name, 0) + 1

def retrying(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        try:
            return function(*arguments)
        except KeyError:
            return function(*arguments)
    return wrapper

def generated(function):
    space = {**function.__globals__, "function": function}
    exec("def wrapper(self): return function(self)", space)
    return functools.wraps(function)(space["wrapper"])

def memoized(function):
    known = {}
    @functools.wraps(function)
    def wrapper(key):
        return known[key] if key in known else known.setdefault(key, function(key))
    return wrapper
"""

library = sys.modules["some_library"] = types.ModuleType("some_library")
library.__file__ = "/site-packages/some_library.py"
exec(compile(SOURCE, library.__file__, "exec"), vars(library))


def new_table():
    """Unlike `library`, this module counts as the user's."""
    return collections.defaultdict(int)
