"""Which results of a machine a session can keep, and the errors for the others."""

from __future__ import annotations

import enum

import pytest
from hypothesis import given
from hypothesis import strategies as st

from txraft.sessions.results import (
    MAX_ANSWER_BYTES,
    MAX_DEPTH,
    NotKeepable,
    decode_answer,
    encode_answer,
    encode_refusal,
)

SCALARS = st.none() | st.booleans() | st.integers() | st.binary() | st.text(st.characters())
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner).map(tuple), max_leaves=20)


class Color(enum.IntEnum):
    RED = 1


def show(value: object) -> str:
    """Describe a value with all its types, because 1 == True."""
    return f"{type(value).__name__} {value!r}"


@given(VALUES)
def test_a_kept_answer_comes_back_unchanged(value):
    assert show(decode_answer(encode_answer(value))) == show(value)


@pytest.mark.parametrize("value", [0, -1, 255, -256, 2**64, -(2**200), "\ud800", b"", "", ()])
def test_extreme_values_come_back_unchanged(value):
    assert show(decode_answer(encode_answer(value))) == show(value)


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (1.0, "type float"),
        ({}, "type dict"),
        ([1], "type list cannot be kept, as it can change: answer with a tuple"),
        ((1, [2]), "type list"),
        ((1, (2, object())), "type object"),
        (Color.RED, "type Color"),
        (bytearray(b"x"), "type bytearray"),
        (b"x" * MAX_ANSWER_BYTES, "more than 65536 bytes"),
        ((None,) * MAX_ANSWER_BYTES, "more than 65536 bytes"),
    ],
)
def test_a_value_that_cannot_be_kept_is_named(value, why):
    with pytest.raises(NotKeepable, match=why) as caught:
        encode_answer(value)
    kept = decode_answer(encode_refusal(caught.value))
    assert isinstance(kept, NotKeepable)
    assert str(kept) == str(caught.value)


def test_a_huge_integer_is_named_too():
    with pytest.raises(NotKeepable, match="more than 65536 bytes"):
        encode_answer(1 << 8 * MAX_ANSWER_BYTES)


def test_nested_tuples_have_a_limit():
    value: object = None
    for _ in range(MAX_DEPTH):
        value = (value,)
    assert decode_answer(encode_answer(value)) == value
    with pytest.raises(NotKeepable, match="16 tuples in each other"):
        encode_answer((value,))


def test_a_truncated_or_extended_answer_is_an_error():
    whole = encode_answer((1, b"ab", "c", (None, True)))
    for stop in range(len(whole)):
        with pytest.raises(ValueError, match="answer"):
            decode_answer(whole[:stop])
    for wrong in (whole + b"N", b"?", b"z\0\0\0\0"):
        with pytest.raises(ValueError, match="answer"):
            decode_answer(wrong)
