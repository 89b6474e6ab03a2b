"""
Declare and parse the keys of raft.conf: the `Key` class, and the kinds of values, such as ports, sizes and addresses.

A table of keys is an attrs class in which each attribute is declared with `key(...)`; `keys_of` returns them all.

`build_with` and its helpers withhold a plugin's `service_keys` from its state machine. They are here because every
layer that builds a machine may import this module.
"""

from __future__ import annotations

import contextlib
import difflib
import functools
import ipaddress
import os
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Set
from contextvars import ContextVar
from decimal import Decimal
from typing import Any

import attrs

from txraft.errors import ConfigError
from txraft.net.addresses import (
    UnknownName,
    format_address,
    hidden_loopback,
    interface_address,
    is_wildcard,
    parse_address,
)
from txraft.util.durations import UNITS_MS

_WHOLE = re.compile(r"[+-]?(\d{1,18}|[1-9]\d{0,2}([_, ]\d{3}){1,5})", re.ASCII)
_AMOUNT = re.compile(r"(-?\d{1,15}(?:\.\d{1,9})?|\.\d{1,9})\s*([a-z]+)", re.ASCII)
_BYTES = {"b": 1, "bytes": 1} | {
    letter + ending: base**power
    for power, letter in enumerate("kmgt", start=1)
    for ending, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}
_YES = ("yes", "y", "true", "on", "1")
_NO = ("no", "n", "false", "off", "0")
_QUOTED = re.compile(r"""(?:"([^"]*)"|'([^']*)'|“([^”]*)”|‘([^’]*)’)\s*(?:;.*)?""")
_DEFAULT = functools.reduce(lambda inner, _: rf"(?:\$\{{{inner}\}}|(?!\$\{{)[^}}])*+", range(5), "(?!)")
"""The pattern of a variable's default, which may contain four levels of other variables."""
_VARIABLE = re.compile(rf"\$(?:(\w+)|\{{(\w+)(?:(:?[-?])({_DEFAULT}))?\}})")
_FLAT_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?:(:-)([^}]*))?\})")
_SHELL_SYNTAX = re.compile(r"\$[({]|`")
_TEMPLATE = re.compile(r"\{\{|\{%|<%|\$[({]|`|%\(\w+\)s|%[A-Z_]{2,}%|@[A-Z_]{2,}@|<[\w -]+>|\{\w+\}")
_SUSPICIOUS_IN_PATH = re.compile(
    r"""^["'“”‘’«=>#|\[]|["'“”‘’,\\]$|[#;](?![^\s/]*/)|\s(//|/\*|--|<-|\w+:\s|\([^/]*\)$)|[\s,]\w+=|^\w+://"""
)
"""Matches text in an unquoted path that is probably a comment, another setting, a URL or a stray quote."""
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")


class NotInDns(ConfigError):
    """A host name or network interface of this server doesn't resolve to an address. At boot, this may be transient."""


@attrs.frozen
class Kind:
    """
    The type of a configuration value, with its parser.

    `words` describes the type in raft.conf. `parse` converts text to the value, or raises `ValueError` with a message
    that completes a sentence starting with `key=text`, such as "is not a port; use 1 to 65535".

    `plausible_ms` is None unless the value is a duration. A number that has no unit and is below `plausible_ms` was
    probably meant as seconds, and causes a warning.

    `doubt` is an optional check of a valid, parsed value. If the value is probably a mistake, it returns a warning that
    completes the same kind of sentence; otherwise it returns an empty string.
    """

    words: str
    parse: Callable[[str], Any]
    plausible_ms: int | None = None
    is_list: bool = False
    doubt: Callable[[Any], str] | None = None


@attrs.frozen
class Key:
    """
    One key of raft.conf.

    `default` is spelt as in the file, or None if the key isn't set by default. `help` explains the key. `section` is
    the heading above this key, or empty if the key belongs to the section of the key before it. `is_builtin` marks
    the server's own keys, which no source archive contains.
    """

    kind: Kind
    default: str | None
    help: str
    section: str = ""
    _is_builtin: bool = attrs.field(default=False, kw_only=True, repr=False)

    def parse(self, name: str, text: str) -> Any:
        """
        Parse `text` as the value of the key `name`. It may contain quotes, variables such as `$HOME`, and a
        `; comment`.

        :raises ConfigError: the value is invalid. The message shows the key and the text, and says what to use instead.
        """
        try:
            return self.kind.parse(self.expanded(text))
        except ValueError as error:
            shown = text if text.isprintable() else ascii(text)
            kind = NotInDns if isinstance(error, UnknownName) else ConfigError
            raise kind(f"{name}={shown} {error}") from None

    def expanded(self, text: str) -> str:
        """Return `text` without its quotes and its comment, and with its variables expanded."""
        # A source archive of 0.15 must replay with the values that its plugin had.
        return self.literal_value(text) if self.is_ambiguous(text) else self._shell_value(unwrap(text, self.kind))

    def _shell_value(self, value: str) -> str:
        # A plugin's key may be a password, in which these characters are ordinary.
        if self._is_builtin and self.kind is PATH and (found := re.search(r"^%\w+%|^\\\$|\$\$", value)):
            raise ValueError(f"has a placeholder or an escape that txraft doesn't know, at {found[0]}; write the path")
        return expand(value)

    def is_ambiguous(self, text: str) -> bool:
        """Return whether this is a plugin's key, and the shell's value of `text` would change what it receives."""
        return not self._is_builtin and bool(self.literal_value(text))

    def literal_value(self, text: str) -> str:
        """
        Return `text` as releases up to 0.15 expanded it, which took defaults literally.

        Return an empty string if that value is invalid for this key, or if it is the same as the shell's.
        """
        with contextlib.suppress(ValueError):
            literal = expand(value := unwrap(text, self.kind), _FLAT_VARIABLE)
            with contextlib.suppress(ValueError):
                if literal == self._shell_value(value):
                    return ""
            self.kind.parse(literal)
            return literal
        return ""

    def doubt(self, name: str, text: str) -> str:
        """Return a warning if a valid `text` probably isn't what the user meant, else an empty string."""
        if self.kind.doubt is not None and (warning := self.kind.doubt(value := self.parse(name, text))):
            return f"{name}={value} {warning}"
        if self.kind.plausible_ms is None or not (number := self.expanded(text)).isdigit():
            return ""
        default_ms = (self.default and self.kind.parse(self.default)) or 0
        if not 0 < int(number) < max(self.kind.plausible_ms, default_ms // 20):
            return ""
        return f"{name}={text} means {number} milliseconds; write {number}s for seconds, or {number}ms to confirm"


def in_quotes(path: object) -> str:
    """Quote a path for use as a setting's value, so that a `#` or `;` in it isn't parsed as a comment."""
    return f"'{path}'" if '"' in str(path) else f'"{path}"'


def unwrap(text: str, kind: Kind) -> str:
    """Return a value without its quotes and its `; comment`."""
    if quoted := _QUOTED.fullmatch(text):
        value = quoted[quoted.lastindex or 1]
    else:
        value = re.split(r"\s;|;(?=\s|$)", text, maxsplit=1)[0].rstrip()
    if kind.is_list and re.search(r";\s*\S", text):
        # Read as a comment, `servers=a; b; c` would make a cluster of one.
        raise ValueError("has a semicolon; write commas between the items, and # before a comment")
    # No-break spaces are tolerated, except in a path, where one would silently name a different directory.
    if not (value if kind is PATH else re.sub("[\t\xa0]", " ", value)).isprintable():
        raise ValueError("has an invisible character, or isn't UTF-8; type it again")
    is_suspicious = not quoted and kind is PATH and _SUSPICIOUS_IN_PATH.search(value)
    # An existing path, such as "/home/ann/Dropbox (Personal)", is what the user means.
    if is_suspicious and not (os.path.isabs(value) and os.path.exists(value)):
        raise ValueError("is ambiguous; write a space and # before a comment, or put the whole path in quotes")
    return value


def expand(text: str, variable: re.Pattern[str] = _VARIABLE, template: re.Pattern[str] = _TEMPLATE) -> str:
    """
    Expand `$NAME`, `${NAME}`, `${NAME:-default}`, `${NAME-default}` and `${NAME:?}` in `text`, as a shell does.

    :param variable: `_FLAT_VARIABLE` takes defaults literally.
    :param template: matches the placeholders that are refused.
    :raises ValueError: a variable is missing, or `text` contains an unfilled placeholder in another template syntax.
    """

    def value_of(match: re.Match[str]) -> str:
        name, operator, default = match[1] or match[2], match[3], match[4]
        if os.environ.get(name) or (operator == "-" and name in os.environ):
            return os.environ[name]
        if operator not in ("-", ":-"):
            raise ValueError(f"needs the environment variable {name}, which is empty or not set")
        return default if variable is _FLAT_VARIABLE else _expand_default(default)

    if placeholder := template.search(variable.sub("", text)):
        raise ValueError(f"has a placeholder that nothing has filled in, at {placeholder[0]}; write the value")
    return variable.sub(value_of, text)


def _expand_default(text: str) -> str:
    if re.fullmatch("'[^']*'", text):
        return text[1:-1]
    # Other quotes belong to the value, as in ${NAMES:-["a"]}.
    is_quoted = text.startswith('"') or _VARIABLE.search(text)
    return expand(text.replace('"', "") if is_quoted else text, template=_SHELL_SYNTAX)


def variables_in(text: str) -> list[str]:
    """Return the names of the variables that `expand` may read, including those in defaults."""
    return re.findall(r"\$\{?(\w+)", text)


def key(kind: Kind, default: str | None, help: str, section: str = "") -> Any:
    """Declare a configuration key as an attrs field of a table of keys. See `Key` for the arguments."""
    return attrs.field(metadata={"key": Key(kind, default, help, section)})


def keys_of(table: type[attrs.AttrsInstance], prefix: str = "") -> dict[str, Key]:
    """Return the keys that an attrs class declares, in order, indexed by `prefix` plus the attribute name."""
    return {f"{prefix}{field.name}": field.metadata["key"] for field in attrs.fields(table) if "key" in field.metadata}


def parse_keys(keys: Mapping[str, Key], texts: Mapping[str, str]) -> dict[str, Any]:
    """
    Parse the value of each of `keys` from `texts`. A key missing from `texts` gets its default, or None without one.

    :raises ConfigError: a key is unknown, or a value isn't valid.
    """
    unknown = next((name for name in texts if name not in keys), None)
    if unknown is not None:
        raise ConfigError(unknown_key(unknown, keys))
    given = {name: texts.get(name, known.default) for name, known in keys.items()}
    return {name: None if text is None else keys[name].parse(name, text) for name, text in given.items()}


def plain_key(name: str) -> str:
    """Return the usual spelling of a key: `data_dir` for `DATA_DIR` and `data-dir`."""
    return name.lower().replace("-", "_")


def service_keys_attribute(plugin: object) -> Any:
    """
    Return a plugin's `service_keys` attribute, or None if it is missing or reading it raises an exception.

    An older plugin may use that name for something unrelated, such as a property.
    """
    with contextlib.suppress(Exception):
        return getattr(plugin, "service_keys", None)
    return None


def service_keys_of(plugin: Any) -> set[str]:
    """Return the keys that are passed only to the plugin's service, not to `build`, normalized by `plain_key`."""
    listed = service_keys_attribute(plugin)
    names = listed if isinstance(listed, Set | list | tuple) else ()
    plain = {plain_key(name) for name in names if isinstance(name, str)}
    return {name for name in plain if name.startswith(plain_key(f"{plugin.name}_"))}


def may_be_secret(name: str, service_keys: Container[str]) -> bool:
    """Return whether messages must hide this key's value: true for service keys, except ports and interfaces."""
    return plain_key(name) in service_keys and not re.search("_(port|interface)$", name)


is_for_machine = ContextVar("is_for_machine", default=False)
"""
True during a call into the plugin, such as `build`, from whose options the `service_keys` are withheld. `Plugin.parse`
then omits those keys.

This is a context variable instead of a marker on the options dict, because a plugin that copies the dict would lose the
marker.
"""


@contextlib.contextmanager
def for_machine() -> Iterator[None]:
    """Set `is_for_machine` in this block."""
    token = is_for_machine.set(True)
    try:
        yield
    finally:
        is_for_machine.reset(token)


def build_options(plugin: Any, options: dict[str, str]) -> dict[str, str]:
    """Return the options that the plugin's state machine may depend on: all but those in `service_keys`."""
    if not (listed := service_keys_of(plugin)):
        # Don't copy: an older plugin's `build` may modify the options, and its service and the hashes see the changes.
        return options
    return {name: text for name, text in options.items() if plain_key(name) not in listed}


def build_with(plugin: Any, options: dict[str, str]) -> Any:
    """
    Build a new state machine by calling the plugin's `build`, without the options listed in `service_keys`.

    If `build` raises an exception that mentions no key and quotes no value, a withheld key may still be the cause, so
    the exception is re-raised with a note about `service_keys`.

    :raises ConfigError: `build` failed with an error that mentions a withheld key.
    """
    given = build_options(plugin, options)
    try:
        with for_machine():
            return plugin.build(given)
    except Exception as error:
        listed, words = service_keys_of(plugin), {*re.findall(r"\w+", plain_key(str(error)))}
        hint = (
            f"`build` doesn't get {', '.join(sorted(words & listed or listed))}, which the plugin lists in "
            "service_keys. Take a key off that list only if commands depend on it, since its value is then stored"
        )
        if words & listed:
            raise ConfigError(f"{type(error).__name__}: {error}. {hint}") from error
        quotes_value = any(repr(text) in str(error) for text in given.values() if text)
        if listed and words.isdisjoint(map(plain_key, given)) and not quotes_value:
            error.add_note(hint)
        raise


def unknown_key(name: str, known: Iterable[str]) -> str:
    """Return an error message for a key that doesn't exist. It suggests the most similar one of `known`, if any."""
    similar = difflib.get_close_matches(name, list(known), n=1)
    return f"unknown key {name}{f'; did you mean {similar[0]}?' if similar else ''}"


def _whole_number(text: str) -> int | None:
    return int(re.sub("[_, ]", "", text)) if _WHOLE.fullmatch(text) else None


def _amount(text: str, units: Mapping[str, int]) -> Decimal | None:
    """Parse a plain integer, or a number with one of `units`, into the smallest unit. Return None if it is neither."""
    if (number := _whole_number(text)) is not None:
        return Decimal(number)
    match = _AMOUNT.fullmatch(text.lower().replace("\xa0", " "))
    return Decimal(match[1]) * units[match[2]] if match and match[2] in units else None


def _in_range(value: int, minimum: int, maximum: int, allowed: str) -> int:
    if not minimum <= value <= maximum:
        raise ValueError(f"is too {'small' if value < minimum else 'large'}; use {allowed}")
    return value


def whole(minimum: int, maximum: int) -> Kind:
    """Return the `Kind` for integers from `minimum` to `maximum`."""
    allowed = f"{minimum} to {maximum}"

    def parse(text: str) -> int:
        value = _whole_number(text)
        if value is None:
            raise ValueError(f"is not a whole number; use {allowed}")
        return _in_range(value, minimum, maximum, allowed)

    return Kind(f"A number from {allowed}", parse)


def milliseconds(maximum: int = 3_600_000, minimum: int = 1, plausible_ms: int = 0) -> Kind:
    """Return the `Kind` for durations from `minimum` to `maximum` ms. A number without a unit means milliseconds."""
    allowed = f"{show_time(minimum)} to {show_time(maximum)}"
    examples = "150ms, 1.5s or 2min" if maximum >= 120_000 else "100ms"

    def parse(text: str) -> int:
        value = _amount(text, UNITS_MS)
        if value is None or value != int(value):
            raise ValueError(f"is not a time in whole milliseconds; use {allowed}, such as {examples}")
        return _in_range(int(value), minimum, maximum, allowed)

    return Kind(f"A time from {allowed}", parse, plausible_ms)


def or_off(kind: Kind, off: int | None = None) -> Kind:
    """Return a `Kind` that extends `kind` to accept "off" (or a synonym) and 0, which both parse to the value `off`."""

    def parse(text: str) -> Any:
        try:
            return off if text.lower() in (*_NO, "none") or _amount(text, UNITS_MS) == 0 else kind.parse(text)
        except ValueError as error:
            raise ValueError(f"{error}, or off") from None

    return Kind(f"{kind.words}, or off", parse, kind.plausible_ms)


def show_time(ms: int) -> str:
    """Format a duration for raft.conf, in the largest unit that divides it evenly: 120000 becomes "2min"."""
    unit = next(unit for unit in ("d", "h", "min", "s", "ms") if ms % UNITS_MS[unit] == 0)
    return f"{ms // UNITS_MS[unit]}{unit}" if ms else "0"


def size(minimum: int, maximum: int = 1 << 40) -> Kind:
    """Return the `Kind` for sizes from `minimum` to `maximum` bytes. 1 MB is 1000 kB, and 1 MiB is 1024 KiB."""
    allowed = f"{'1 byte' if minimum == 1 else show_size(minimum)} to {show_size(maximum)}"

    def parse(text: str) -> int:
        value = _amount(text, _BYTES)
        if value is None and _amount(f"{text}b", _BYTES) is not None:
            raise ValueError(f"is ambiguous; write {text.upper()}B for powers of 1000, or {text.upper()}iB for 1024")
        if value is None:
            raise ValueError(f"is not a size; use {allowed}, such as 4096, 64 KiB or 1.5 MB")
        return _in_range(int(value), minimum, maximum, allowed)

    return Kind(f"A size from {allowed}", parse)


def bandwidth() -> Kind:
    """Return the `Kind` for rates in bytes per second: a size with an optional `/s` suffix."""
    amount = size(0)

    def parse(text: str) -> int:
        if re.search(r"(b/s|bps|bit|bit/s)$", text):
            raise ValueError("looks like bits; write bytes per second, such as 10MB/s")
        return int(amount.parse(text.removesuffix("/s")))

    return Kind(amount.words, parse)


def show_size(count: int) -> str:
    """Format `count` bytes for raft.conf, in the largest unit that divides it evenly: 65536 becomes "64 KiB"."""
    for unit in ("GiB", "MiB", "KiB"):
        factor = _BYTES[unit.lower()]
        if count and count % factor == 0:
            return f"{count // factor} {unit}"
    return str(count)


def _parse_port(text: str, allowed: str = "1 to 65535") -> int:
    if not re.fullmatch(r"\d{1,5}", text, re.ASCII) or not 1 <= int(text) <= 65535:
        raise ValueError(f"is not a port; use {allowed}")
    return int(text)


def _parse_port_or_off(text: str) -> int | None:
    return None if text.lower() in ("off", "no", "false", "none") else _parse_port(text, "1 to 65535, or off")


def _parse_yes_no(text: str) -> bool:
    if text.lower() not in _YES + _NO:
        raise ValueError("is not valid; use yes or no")
    return text.lower() in _YES


def _parse_text(text: str) -> str:
    if not text:
        raise ValueError("has no value; add one, or remove the line")
    return text


def parse_path(text: str) -> str:
    """
    Validate a path, and expand a leading `~` to the home directory.

    :raises ValueError: `text` is empty or not a usable path, or there is no such home directory.
    """
    if text in ("None", "null"):
        raise ValueError(f"looks like a template's missing value; write the real path, or ./{text} if you mean it")
    path = os.path.expanduser(_parse_text(text))
    if path.startswith("~"):
        raise ValueError("begins with a home directory that doesn't exist; write the whole path")
    try:
        os.fsencode(path)
    except UnicodeEncodeError:
        raise ValueError("has a character that this locale can't encode; set LANG=C.UTF-8") from None
    return path


def _parse_name(text: str) -> str:
    if not _NAME.fullmatch(text):
        raise ValueError("is not a name; use 1 to 64 of the characters A-Z a-z 0-9 _ . -")
    return text


def _parse_fingerprint(text: str) -> str:
    if not re.fullmatch("[0-9a-f]{12}(@[0-9]{1,19})?", text.lower()):
        raise ValueError("is not a fingerprint; copy the whole value from the server's error message")
    return text.lower()


def _parse_list(text: str) -> tuple[str, ...]:
    # Strip the brackets of a JSON or YAML list, but not those of an IPv6 address.
    if text.startswith("[") and text.endswith("]") and not re.match(r"\[[\da-fA-F.]*:[\da-fA-F.]*:[\w.:%]*\]", text):
        text = text[1:-1].strip()
    items = re.split(r"\s*,\s*|\s+", _parse_text(text).removesuffix(",").strip())
    parts = tuple(item.strip("\"'") for item in items)
    if "," in text and len(parts) > text.count(",") + 1:
        raise ValueError("has commas and also spaces between addresses; write # before a comment")
    if not all(parts):
        raise ValueError("has an empty address; write one comma between two addresses")
    return parts


def _parse_hosts(text: str) -> tuple[str, ...]:
    items = _parse_list(text)
    try:
        return tuple(parse_address(item, 80)[0] for item in items)
    except ValueError as error:
        raise ValueError(f"is not a list of host names: {error}") from None


def _parse_names(text: str) -> tuple[str, ...]:
    names = tuple(re.split(r"[\s,]+", _parse_text(text).strip(", ")))
    if not all(step.isidentifier() for name in names for step in name.split(".")):
        raise ValueError("is not a list of names; write for example mails, locks.acquire")
    return names


def _parse_ip(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        raise ValueError("is not an IP address; use one such as 10.0.0.1") from None


def _parse_loopback(text: str) -> str:
    if not ipaddress.ip_address(_parse_ip(text)).is_loopback:
        raise ValueError("is not a loopback address; use 127.0.0.1 or ::1, because telnet isn't encrypted")
    return text


def _parse_interface(text: str) -> str:
    try:
        return text if is_wildcard(text) else interface_address(text)
    except ValueError as error:
        kind = UnknownName if isinstance(error, UnknownName) else ValueError
        raise kind("is not a network interface, an IP address or a name of this host") from None


def _interface_warning(host: str) -> str:
    own = hidden_loopback(host)
    return f"means {own} on this host, so only local clients can connect" if own else ""


def _parse_public_address(text: str) -> str:
    if not text:
        return ""
    try:
        host, port = parse_address(text, None)
    except ValueError:
        raise ValueError("is not an address with a port; use host:port") from None
    if is_wildcard(host):
        raise ValueError("can't be reached from other hosts; use the address of this host")
    return format_address(host, port)


def one_of(*words: str) -> Kind:
    """Return a `Kind` that accepts any one of `words`, ignoring case."""
    allowed = " or ".join(words)

    def parse(text: str) -> str:
        found = [word for word in words if word.lower() == text.lower()]
        if not found:
            raise ValueError(f"is not valid; use {allowed}")
        return found[0]

    return Kind(allowed, parse)


MILLISECONDS = milliseconds()
PORT = Kind("A port from 1 to 65535", _parse_port)
PORT_OR_OFF = Kind("A port from 1 to 65535, or off", _parse_port_or_off)
YES_NO = Kind("yes or no", _parse_yes_no)
TEXT = Kind("Text", _parse_text)
NAME = Kind("1 to 64 letters, digits, dots, hyphens and underscores", _parse_name)
FINGERPRINT = Kind("A fingerprint of code", _parse_fingerprint)
PATH = Kind("A path", parse_path)
ADDRESS = Kind("An address", _parse_text)
IP_ADDRESS = Kind("An IP address", _parse_ip)
INTERFACE = Kind("A network interface, an IP address or a host name", _parse_interface, doubt=_interface_warning)
PUBLIC_ADDRESS = Kind("host:port", _parse_public_address)
LOOPBACK_ADDRESS = Kind("127.0.0.1 or ::1", _parse_loopback)
HOST_LIST = Kind("Host names with commas between them", _parse_hosts, is_list=True)
NAME_LIST = Kind("Names with commas between them", _parse_names, is_list=True)
ADDRESS_LIST = Kind("Addresses with commas between them", _parse_list, is_list=True)
