"""The behavior that differs between the revisions of `Database`. See `txraft.typed.model.revisions`."""

import functools


class Rules:
    """
    The behavior flags of one revision. Old entries must replay as they first ran, so add flags, but never change one.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision

        self.stops_for_hooks = revision < 3  # Release 0.4 ran the application's apsw hooks; see `hooks`.
        self.allows_now = revision >= 3  # In a date function, 'now' is the cluster's time; see `dates`.
        self.allows_reindex = revision >= 3
        self.keeps_counters = revision >= 3  # A table that a migration replaces keeps its AUTOINCREMENT counter.
        self.has_sparse_snapshots = revision >= 3  # Snapshots leave out free pages.
        self.refuses_misread_texts = revision >= 3  # `into` doesn't decode a text as Base64, or as None.

        self.allows_unambiguous_texts = revision >= 4  # `into` does read "" as bytes, and JSON's `null` as None.
        # For `into`, txraft converts attrs classes, since msgspec alone handles only simple ones.
        self.converts_all_attrs = revision >= 4
        # A change of SQLite version rebuilds all computed indexes; see `indexes`.
        self.rebuilds_indexes = revision >= 4

        self.has_sums = revision >= 9  # A table's digest is the sum of its rows' hashes; see `sums`.

        self.refuses_decimals = revision >= 13  # No parameter is a `Decimal`, and `into` makes none from a float.
        self.converts_arrays = revision >= 13  # `into` accepts a named tuple, and a struct with `array_like`.
        self.shows_details = revision >= 13  # A command sees an error's attributes, such as `ConstraintError.kind`.
        self.completes_migrations = revision >= 13  # A migration may leave out simple additions; see `extending`.


rules_of = functools.cache(Rules)
