"""Makes random tables, and statements that change them. Few values are used, so that rows often collide."""

from typing import NamedTuple

from tests.support.summed import quoted

NAMES = ["t", "Orders", "order", 'a "b', "Äpfel", "äpfel", "x.y", "where", "it's", "?1", "main", ""]
TYPES = ["", "INTEGER", "REAL", "REAL", "TEXT", "BLOB", "NUMERIC", "DOUBLE", "FLOATING POINT", "VARCHAR(9)", "ANY"]
STRICT_TYPES = ["ANY", "ANY", "ANY", "TEXT", "TEXT", "REAL", "REAL", "INT", "BLOB"]
COLLATIONS = ["", "", "", " COLLATE NOCASE", " COLLATE RTRIM", " COLLATE BINARY"]
ACTIONS = ["CASCADE", "CASCADE", "CASCADE", "SET NULL", "SET DEFAULT", "NO ACTION"]
LITERALS = [
    *["NULL", "0", "0.0", "-0.0", "1.0", "-1", "1.5", "1e18", "9e999", "-9e999", "1e-320", "TRUE", "FALSE", "0x10"],
    *["9007199254740993", "9007199254740992", "140737488355329", "9223372036854775807", "-9223372036854775808"],
    *["'a'", "'A'", "'a '", "'a'", "'A'", "''", "'1'", "'1.0'", "' 1'", "'-0.0'", "'1e2'", "'é😀'", "x''", "x'61'"],
]
DEFAULTS = [*LITERALS, "1", "+2", "word", "-'3'", "1_000", "(-(-4))", "(CAST(1 AS REAL))", "(CAST('5' AS INT))"]
DEFAULTS += ["(CAST(x'ff' AS TEXT))", "(1 + 1)", "CURRENT_DATE", "9223372036854775808", "(CAST(1.50 AS TEXT))"]
VALUES = [*LITERALS, "'a' || char(0)", "char(97, 0, 98)", "zeroblob(3)", "zeroblob(5000)", "hex(zeroblob(700))"]
NOT_UTF8 = ["CAST(x'ff' AS TEXT)", "char(55296)"]


class Table(NamedTuple):
    name: str
    columns: list[str]  # Those that can be set.
    has_rowid: bool


class RandomSql:
    """:ivar tables: what the statements use. Call `read` after each change of the schema."""

    def __init__(self, rng):
        self.rng, self.pick = rng, rng.choice
        self.tables = []
        self._odd = rng.sample(VALUES, self.pick([3, 10, len(VALUES)]))
        self._not_utf8 = self.pick([0, 0, 0, 0.01])

    def read(self, connection):
        self.tables = [
            Table(quoted(name), [row[1] for row in connection.own(f"PRAGMA table_info({quoted(name)})")], not is_keyed)
            for _, name, kind, _, is_keyed, _ in sorted(connection.own("PRAGMA main.table_list"))
            if kind == "table" and not name.startswith("sqlite_")
        ]

    def _maybe(self, share, text):
        return text if self.rng.random() < share else ""

    # -- schemas

    def schema(self):
        self.tables, statements, parents = [], [], []
        for name in map(quoted, self.rng.sample(NAMES, self.rng.randint(1, 4))):
            body = self._table(name, parents)
            statements.append(f"CREATE TABLE {name} {body}")
        # SQLite copies the records between equal tables without decoding them.
        self.tables.append(self.tables[-1]._replace(name="twin"))
        self._copies = [f"twin SELECT * FROM {name}", f"{name} SELECT * FROM twin"]
        statements += [f"CREATE TABLE twin {body}", f"CREATE VIEW v AS SELECT a FROM {self.tables[0].name}"]
        for event in ("INSERT", "UPDATE", "DELETE"):
            statements.append(f"CREATE TRIGGER on_{event} INSTEAD OF {event} ON v BEGIN {self._change()}; END")
        statements += [self._trigger(f"trigger_{number}") for number in range(self.pick([0, 0, 1, 3]))]
        statements += [self._index() for _ in range(self.pick([0, 1, 2]))]
        return ";\n".join(statements)

    def _table(self, name, parents):
        rng, strict = self.rng, self._maybe(0.15, "STRICT")
        types, names = STRICT_TYPES if strict else TYPES, [*"abcde"[: rng.randint(1, 5)]]
        columns = {each: self._column(each, types, parents) for each in names}
        kind, key, constraints = self.pick(["plain", "alias", "alias", "key", *["keyed"] * 4]), [], []
        if kind == "alias":
            key = [self.pick(names)]
            columns[key[0]] = f"{key[0]} INTEGER PRIMARY KEY{self.pick(['', '', ' AUTOINCREMENT', ' DESC'])}"
        elif kind != "plain":
            key = rng.sample(names, len(names))[: self.pick([1, 1, 2, 3])] * self.pick([*[1] * 15, 2, 3])
            key = [each + self.pick(COLLATIONS) for each in key]
            terms = ", ".join(each + self._maybe(0.3, " DESC") for each in key)
            conflict = "" if "UNIQUE" in columns[terms[0]] else self._maybe(0.2, " ON CONFLICT REPLACE")
            constraints.append(f"PRIMARY KEY ({terms}){conflict}")
        if len(key) == 1 and key[0] in names:
            parents.append(f"{name} ({key[0]})")
            constraints.append(self._maybe(0.1, f"FOREIGN KEY ({self.pick(names)}){self._reference(parents[-1:])}"))
        stored = self._maybe(0.25, f"s {self.pick(types)} AS ({self.pick(['a', 'a + 1', 'length(a)'])}) STORED")
        parts = [*columns.values(), stored, self._maybe(0.05, "g ANY AS (a)"), self._maybe(0.05, "rowid ANY")]
        rng.shuffle(parts)
        self.tables.append(Table(name, names, kind != "keyed"))
        options = ", ".join(filter(None, [strict, "WITHOUT ROWID" * (kind == "keyed")]))
        return f"({', '.join(filter(None, parts + constraints))}) {options}"

    def _column(self, name, types, parents):
        text = f"{name} {self.pick(types)}{self.pick(COLLATIONS)}{self._maybe(0.3, f' DEFAULT {self.pick(LITERALS)}')}"
        text += self._maybe(0.1, f" {self.pick(['UNIQUE', 'NOT NULL'])} ON CONFLICT {self._conflict()}")
        return text + (self._maybe(0.2, self._reference(parents)) if parents else "")

    def _reference(self, parents):
        deferred = self._maybe(0.3, " DEFERRABLE INITIALLY DEFERRED")
        return (
            f" REFERENCES {self.pick(parents)} ON DELETE {self.pick(ACTIONS)} ON UPDATE {self.pick(ACTIONS)}{deferred}"
        )

    def _conflict(self):
        return self.pick(["REPLACE", "REPLACE", "IGNORE", "FAIL", "ABORT"])

    def _trigger(self, name):
        event = self.pick(["INSERT", "UPDATE", "DELETE"])
        row, ending = "old" if event == "DELETE" else "new", self.pick(["IGNORE", "FAIL, 'no'", "ABORT, 'no'"])
        body = self._maybe(0.15, f"DELETE FROM {self.pick(self.tables).name}") or self._change()
        return (
            f"CREATE TRIGGER {name} {self.pick(['BEFORE', 'AFTER'])} {event} ON {self.pick(self.tables).name} "
            f"WHEN {row}.a < 5 BEGIN {body}; SELECT RAISE({ending}) WHERE {row}.a = 3; END"
        )

    def _index(self):
        table = self.pick(self.tables)
        terms = ", ".join(self.rng.sample(table.columns, self.rng.randint(1, len(table.columns))))
        name, where = f"index_{self.rng.getrandbits(32)}", self._maybe(0.2, " WHERE a > 2")
        return f"CREATE {self._maybe(0.3, 'UNIQUE')} INDEX {name} ON {table.name} ({terms}){where}"

    def alteration(self):
        table = self.pick(self.tables)
        added = f"ALTER TABLE {table.name} ADD COLUMN n{self.rng.getrandbits(32)} {self.pick(TYPES)}"
        dropped = f"ALTER TABLE {table.name} DROP COLUMN {self.pick(sorted({*table.columns} - {'a'}) or ['g'])}"
        return self.pick([*[f"{added} DEFAULT {self.pick(DEFAULTS)}"] * 6, added, dropped, dropped, self._index()])

    # -- rows

    def statement(self):
        rare = [
            f"DELETE FROM {self.pick(self.tables).name}",
            *[f"INSERT{self._maybe(0.5, f' OR {self._conflict()}')} INTO {each}" for each in self._copies],
            *["INSERT INTO v VALUES (1)", "UPDATE v SET a = 1 WHERE a = 2", "DELETE FROM v"],
        ]
        return self._maybe(0.1, self.pick(rare)) or self._change() + self._maybe(0.1, " RETURNING *")

    def _change(self):
        table, verb = self.pick(self.tables), self._maybe(0.7, f" OR {self._conflict()}")
        columns = table.columns + ["_rowid_"] * (table.has_rowid and self.rng.random() < 0.2)
        kind = self.pick(["insert"] * 5 + ["update"] * 4 + ["delete"])
        if kind == "delete":
            return f"DELETE FROM {table.name} WHERE {self._condition(columns)}"
        if kind == "update":
            return f"UPDATE{verb} {table.name} SET {self._settings(columns)} WHERE {self._condition(columns)}"
        given = [each for each in columns if self.rng.random() < 0.9] or columns
        rows = ", ".join(f"({', '.join(self._value() for _ in given)})" for _ in range(self.pick([1, 1, 2, 6])))
        upsert = self._maybe(0.2, f" ON CONFLICT DO UPDATE SET {self._settings(columns)}")
        return f"INSERT{verb} INTO {table.name} ({', '.join(given)}) VALUES {rows}{upsert}"

    def _settings(self, columns):
        settings = []
        for name in self.rng.choices(columns, k=self.pick([1, 1, 2])):
            derived = [
                f"{name} + 1",
                f"-{name}",
                f"upper({name})",
                f"{name} || ' '",
                f"{name} * 1.0",
                self.pick(columns),
            ]
            settings.append(f"{name} = {self._maybe(0.5, self.pick(derived)) or self._value()}")
        return ", ".join(settings)

    def _condition(self, columns):
        return f"{self.pick(columns)} {self.pick(['=', '<', '>', 'IS NOT'])} {self._value()}"

    def _value(self):
        odd = self._maybe(self._not_utf8, self.pick(NOT_UTF8)) or self._maybe(0.35, self.pick(self._odd))
        return odd or str(self.rng.randrange(8))
