"""Redacts the values of a plugin's `service_keys` from startup errors, which often end up in shared logs."""

from __future__ import annotations

import contextlib
import re
import traceback
from collections.abc import Iterator, Mapping
from typing import Any

import attrs

from txraft.config_values import TEXT, Key, NotInDns, expand, may_be_secret, service_keys_of, unwrap
from txraft.errors import ConfigError

_MIN_BARE = 4
"""
A value shorter than this, such as 1 or no, is redacted only after its key or in quotes, since other words may equal it.
"""


def secrets_of(plugin: object, options: Mapping[str, str]) -> dict[str, str]:
    """Return the plugin options that may be secret, and whose values must not appear in any message."""
    return {name: text for name, text in options.items() if may_be_secret(name, service_keys_of(plugin))}


@attrs.frozen
class SecretKey(Key):
    """Wraps a plugin's `declared` key, and redacts the value from its errors and warnings."""

    declared: Key = attrs.field(kw_only=True)

    def parse(self, name: str, text: str) -> Any:
        with hiding({name: text}):
            return self.declared.parse(name, text)

    def doubt(self, name: str, text: str) -> str:
        warning = self.declared.doubt(name, text)
        return warning and _hide(_hide(warning, {name: str(self.parse(name, text))}), {name: text})


@contextlib.contextmanager
def hiding(secrets: Mapping[str, str]) -> Iterator[None]:
    """
    Redact secrets from any exception in the `with` body.

    If the exception or its cause quotes one of these option values, a `ConfigError` without the value is raised
    instead.
    """
    try:
        yield
    except Exception as error:
        messages = "".join(traceback.format_exception(error, limit=0))
        if _hide(messages, secrets) == messages:
            raise
        if isinstance(error, ConfigError):
            kind = NotInDns if isinstance(error, NotInDns) else ConfigError
            raise kind(_hide(error.problem, secrets), error.where) from None
        from txraft.user_code.redaction import redacted

        raise ConfigError(f"{_hide(str(error), secrets)} ({redacted(error) or type(error).__name__})") from None


def _hide(message: str, secrets: Mapping[str, str]) -> str:
    """Redact each secret value in `message`: as written, as parsed and expanded, and as Python would quote it."""
    # The longest comes first, since a URL may contain the value of another key.
    for name, text in sorted(secrets.items(), key=lambda item: -len(item[1])):
        values = [text]
        with contextlib.suppress(ValueError):
            values.append(unwrap(text, TEXT))
        try:
            values.append(expand(values[-1]))
        except ValueError as error:
            # That error quotes a part of the value.
            advice = f"put the whole value into an environment variable, and write {name}=$VARIABLE"
            message = message.replace(
                str(error), f"seems to have a placeholder, or a variable that isn't set; {advice}"
            )
        for value in filter(None, values):
            forms = (value, repr(value)[1:-1], ascii(value)[1:-1], repr(value.encode(errors="replace"))[2:-1])
            pattern = f"(?:{'|'.join(map(re.escape, forms))})"
            message = re.sub(rf"(?<={re.escape(name)}=){pattern}", "...", message)
            elsewhere = rf"(?<!\w){pattern}(?!\w)" if len(value) >= _MIN_BARE else rf"(?<=['\"]){pattern}(?=['\"])"
            message = re.sub(elsewhere, f"<{name}>", message)
    return message
