"""The node's settings are copied from the keys of raft.conf."""

import attrs
import pytest

from tests.support.config import parse
from txraft.node.settings import NodeSettings
from txraft.server import assembly


def test_the_node_has_the_same_defaults_as_the_keys():
    settings = assembly.node_settings(parse(""))
    assert attrs.asdict(settings) == attrs.asdict(NodeSettings(server_id=settings.server_id))


def test_a_field_without_a_key_is_an_error_instead_of_keeping_its_default(monkeypatch):
    @attrs.frozen(kw_only=True)
    class Misspelt(NodeSettings):
        max_sesions: int = 5

    monkeypatch.setattr(assembly, "NodeSettings", Misspelt)
    with pytest.raises(AttributeError, match="max_sesions"):
        assembly.node_settings(parse(""))
