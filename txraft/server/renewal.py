"""Reloads a server's certificates and tokens when their files change, without needing a signal."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from twisted.logger import Logger

from txraft.config.keys import Config
from txraft.errors import ConfigError
from txraft.net import refused
from txraft.net.client_tls import own_files
from txraft.util.clock import Periodic
from txraft.util.watched import stamp

POLL_S = 2.0
KEYS = ("tls_dir", "admin_token_file", "monitor_token_file")

Effect = Callable[[Config], None]

log = Logger()


class Renewal(Periodic):
    """
    Polls the certificate and token files for changes. As long as new files can't be used, the old ones stay active.

    :param effects: for each key, the function that activates its value. See `txraft.server.process.signals.Reload`.
    :ivar effects: these functions, wrapped for `Reload`. If a reload changes a path, this service watches the new path.
    """

    def __init__(self, reactor: Any, config: Config, effects: Mapping[str, Effect]) -> None:
        super().__init__(reactor, POLL_S, self._look)
        self._effects = effects
        self.effects = {key: partial(self._take, key) if key in KEYS else effect for key, effect in effects.items()}
        self._active = {key: (config, _stamp(key, config)) for key in KEYS if key in effects and getattr(config, key)}
        self._failed: set[str] = set()
        self._problems: dict[str, str] = {}

    def warnings(self) -> list[str]:
        """Return a warning for each key whose new files can't be used."""
        return list(self._problems.values())

    def _take(self, key: str, config: Config) -> None:
        before = _stamp(key, config)
        self._effects[key](config)
        self._active[key] = config, before
        self._failed.discard(key)
        self._problems.pop(key, None)

    def _look(self) -> None:
        for key, (config, known) in list(self._active.items()):
            if key not in self._failed and _stamp(key, config) in (known, None):
                continue
            try:
                self._take(key, config)
            except ConfigError as error:
                self._report_failure(
                    key, f"This server still uses the old files, as the new ones are unusable: {error.problem}."
                )
            else:
                log.info("{key}: using the new files at {path}", key=key, path=getattr(config, key))

    def _report_failure(self, key: str, sentence: str) -> None:
        # Don't report the first failure: a certificate may have been copied, and its key not yet.
        if key in self._failed and self._problems.get(key) != sentence:
            self._problems[key] = sentence
            log.error("{sentence}", sentence=sentence)
        self._failed.add(key)


def _stamp(key: str, config: Config) -> list[object] | None:
    """Return a value that changes whenever a key's files do; None if they can't be read, as after `twistd --uid`."""
    path = getattr(config, key)
    with suppress(OSError):
        return stamp([*own_files(path, "server"), os.path.join(path, refused.FILE)] if key == "tls_dir" else [path])
    return None
