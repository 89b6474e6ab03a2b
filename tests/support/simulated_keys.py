"""A simulated cluster of a plugin whose `build` reads keys. The key `limit` caps each sale."""

from __future__ import annotations

import attrs

from tests.support.simulated_deployments import KeptCode
from tests.support.simulated_plugins import HashedPluginWorld, PluginWorld
from txraft.sessions.active_code import CodeId


@attrs.frozen
class Keyed:
    """Stands for a module of `tills` on a host with these keys. A value is its own hash. None: as under txraft 0.7."""

    Till: type
    keys: dict[str, str] | None = attrs.field(hash=False)


def keyed(code, **keys):
    return Keyed(code.Till, keys)


class _KeptKeys(KeptCode):
    def _key_of(self, code):
        fitting = (
            key
            for key, each in reversed(self.copies.items())
            if code.has_source(CodeId(key[0], None, dict(key[1]), keys=each.keys))
        )
        return next(fitting, None)


class KeyWorld(PluginWorld):
    """Its codes are `Keyed`."""

    def has_begun(self, name):
        return self.serves(name) and self.active(name)

    def new_machine(self, name, code=None):
        machine, keys = super().new_machine(name, code), (code or self.codes[name]).keys
        machine.installed["keys"], machine.most = keys, int((keys or {}).get("limit", machine.most))
        return machine

    def key_of(self, name):
        return *super().key_of(name), repr(self.codes[name].keys)

    def start(self, name, code=None, **settings):
        self.kept.setdefault(name, _KeptKeys(self, name))
        super().start(name, code, **settings)

    def recorded(self):
        """Return the keys of the active code, as the first running server knows them."""
        return self.node(self.up()[0]).sessions.comparisons.code.keys


class HashedKeyWorld(KeyWorld, HashedPluginWorld):
    """The same for a plugin with digests."""
