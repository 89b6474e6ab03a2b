"""The analysis of an annotation is shared, because a large class uses the same records in hundreds of places."""

from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta, inspect

from txraft.typed.values.encoding import parts_of, type_info


@dataclass
class Tree:
    name: str
    children: "list[Tree]"
    weight: float


def test_an_annotation_is_analysed_once():
    assert type_info(list[Tree] | None) is type_info(list[Tree] | None)


def test_equal_annotations_keep_their_own_order():
    assert [type(each) for each in type_info(int | str).types] == [inspect.IntType, inspect.StrType]
    assert [type(each) for each in type_info(str | int).types] == [inspect.StrType, inspect.IntType]


def test_an_annotation_may_have_unhashable_metadata():
    assert type_info(Annotated[int, [], Meta(ge=3)]).ge == 3


def test_the_parts_of_a_recursive_type_come_once_and_depth_first():
    kinds = inspect.DataclassType, inspect.StrType, inspect.ListType, inspect.FloatType
    assert tuple(map(type, parts_of(Tree))) == kinds
