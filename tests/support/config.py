"""Reads a configuration from text."""

from __future__ import annotations

import pytest

from txraft.config.keys import Config
from txraft.config.reading import parse_config
from txraft.errors import ConfigError


def parse(text: str, *overrides: str) -> Config:
    return parse_config(text, "/etc/raft/raft.conf", overrides)


def problems_of(text: str, *overrides: str) -> list[str]:
    with pytest.raises(ExceptionGroup) as caught:
        parse(text, *overrides)
    assert all(isinstance(error, ConfigError) for error in caught.value.exceptions)
    return [str(error).removeprefix("/etc/raft/") for error in caught.value.exceptions]
