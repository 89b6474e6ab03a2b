"""What `--check-config` and the log say about a valid configuration."""

from __future__ import annotations

import os
import re
from collections.abc import Collection

from txraft.config.data_paths import data_among_messages
from txraft.config.keys import KEYS, Config
from txraft.config.reading import show_value
from txraft.config_values import may_be_secret
from txraft.net.addresses import format_address


def summary(config: Config, machine: str) -> str:
    """Return one line that says which server this is, and where its data is."""
    if os.path.exists(config.core_map_file):
        members = "members as in its data"
    elif config.founders:
        members = f"initial members {', '.join(config.founders)}"
    else:
        members = "waits until a cluster adds it"
    safety = "" if config.fsync else "; UNSAFE: fsync=no"
    return (
        f"{config.file or 'no configuration file'}: server {config.server_id}, {members}, state machine {machine}, "
        f"data in {config.data_dir}{safety}"
    )


def ports(config: Config, clients: tuple[str, int] | None) -> str:
    """
    Return one line that lists the server's listening addresses. `clients` is the client port's, or None if unknown.
    """
    places = {
        "clients": clients or (None, None),
        "calls over HTTP": (config.rpc_bind_ip, config.api_port),
        "other servers": (config.rpc_bind_ip, config.rpc_port),
        "the dashboard and raftctl": (config.http_bind_ip, config.http_server_port),
        "probes and metrics": (config.metrics_bind_ip, config.metrics_port),
        "telnet": (config.manhole_bind_ip, config.manhole_port),
        "SSH": (config.manhole_ssh_bind_ip, config.manhole_ssh_port),
    }
    opened = [f"{format_address(host, port)} for {use}" for use, (host, port) in places.items() if host and port]
    return f"listening on {', '.join(opened)}"


def origins(config: Config, service_keys: Collection[str] = ()) -> list[str]:
    """Return a line for each key that is set, showing its parsed value and where it was set. Secrets are masked."""
    settings = {name: f"{name}={_parsed_text(config, name, service_keys)}" for name in config.places}
    width = min(60, max(map(len, settings.values()), default=0))
    return [f"{setting:{width}}  # {config.places[name]}" for name, setting in settings.items()]


def _parsed_text(config: Config, name: str, service_keys: Collection[str]) -> str:
    key, text = KEYS.get(name) or config.machine_keys.get(name), config.texts[name]
    # A plugin's key may hold a secret, and this line may go to the log of a deployment.
    if may_be_secret(name, service_keys) or (name not in KEYS and re.search("passw|secret|token", name.lower())):
        return "..."
    if key is None:
        return text
    value = getattr(config, name) if name in KEYS else key.parse(name, text)
    if key.kind.plausible_ms is not None and value is not None:
        return f"{value}ms"
    return "off" if value is None else show_value(value)


def warnings(config: Config) -> list[str]:
    """Return a warning for each setting that works, but probably not as the user intended."""
    known = {**KEYS, **config.machine_keys}
    by_key = {name: known[name].doubt(name, text) for name, text in config.texts.items() if name in known}
    advice = "Stop the server and move the data, before logrotate deletes it. After a disk loss, this path is refused"
    on_paths = [f"{misplaced}. {advice}"] if (misplaced := data_among_messages(config)) else []
    return [*config.warnings, *on_paths, *(f"{config.places[name]}: {text}" for name, text in by_key.items() if text)]
