"""The source check's verdict on a typed class."""

from txraft.errors import UnsafeCode
from txraft.source_check.check import require_safe
from txraft.typed.plugin import TypedPlugin


def findings(machine):
    """Return the lines of a server's refusal, without its closing advice. Empty if the source is accepted."""
    try:
        warnings = require_safe(TypedPlugin(machine).build({}))
    except UnsafeCode as error:
        return str(error).splitlines()[:-1]
    assert warnings == []
    return []
