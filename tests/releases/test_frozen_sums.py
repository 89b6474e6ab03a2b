"""Logs and snapshots store the digests of tables. So never change the values in this file."""

from tests.support.summed import check, documented_digests, learn, new_store, restore, run

SCHEMA = """
CREATE TABLE Orders (id INTEGER PRIMARY KEY AUTOINCREMENT, item, price REAL, twice AS (2 * price) STORED);
CREATE TABLE keyed (value, name TEXT COLLATE NOCASE, PRIMARY KEY (name DESC)) WITHOUT ROWID;
CREATE TABLE computed (a, b AS (a + 1));
CREATE TABLE latin (name);
CREATE TABLE empty (a);
"""
ROWS = [
    "INSERT INTO orders (item, price) VALUES ('é', 1), (x'00ff', 0.1), (-0.0, NULL), (-1 << 63, 9e999), (300, 'free')",
    "INSERT INTO keyed VALUES (hex(zeroblob(40000)), 'a'), (zeroblob(300), 'B'), (char(0), 'c')",
    "INSERT INTO computed (rowid, a) VALUES (-40, 1), (70000, 1)",
    "INSERT INTO latin VALUES (CAST(x'e9' AS TEXT)), ('z'), (x'7a')",
]
DIGESTS_OF_0_10 = {
    "orders": "062a4a02abda5533861bc8a0e1115755",
    "computed": "0b8e9ea8ab48c2d3348c84d4f667e860",
    "empty": "cae66941d9efbd404e4d88758ea67670",
    "keyed": "1e4dc61e5af84d35ef2f276aa59aec8e",
    "latin": "67908d3070754ac3b40f6bbe97c7ea33",
    "sqlite_sequence": "975c96bc83f70eb2e4d3aafc8721b156",
}
SUMS = {
    "orders": "c4bbb4143aafe82b46186868a2abef23",
    "computed": "e0fb632b4bbcdcdf5abc1605b32437e8",
    "empty": "00000000000000000000000000000000",
    "keyed": "5a749a7a84b3934191cd58d805f044d9",
    "latin": "dc0ef1747e84cbad7b94c88d9805c92f",
    "sqlite_sequence": "870aa113f090e0055e4ab7820d3c4ec0",
}
FIRST_CHUNK = bytes.fromhex(
    "000000000000001b0283a66f7264657273c410c4bbb4143aafe82b46186868a2abef23a5656d707479c4100000"
    "0000000000000000000000000000a56b65796564c4105a749a7a84b3934191cd58d805f044d9"
)


def filled(**options):
    store = new_store(SCHEMA, **options)
    for sql in ROWS:
        run(store, sql)
    return store


def in_hex(digests):
    return {name: digest.hex() for name, digest in digests.items()}


def test_revision_4_has_the_digests_of_0_10_and_its_snapshot_has_no_sums(tmp_path):
    store = filled(directory=tmp_path, revision=4)
    assert in_hex(store.digests(int)) == DIGESTS_OF_0_10
    assert next(store.freeze().chunks()) == FIRST_CHUNK[:9]


def test_revision_9_has_the_documented_sums():
    store = filled()
    assert in_hex(store.digests(int)) == in_hex(documented_digests(store)) == SUMS


def test_a_snapshot_carries_the_known_sums(tmp_path):
    first, *pages = learn(filled(directory=tmp_path)).freeze().chunks()
    assert first == FIRST_CHUNK
    restore(store := new_store(SCHEMA), [FIRST_CHUNK, *pages])
    digests, scanned = check(store)
    assert (in_hex(digests), scanned) == (SUMS, {})
