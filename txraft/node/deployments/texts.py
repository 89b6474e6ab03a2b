"""What a server tells operators about changed code. `txraft.node.deployments.rules` has the rules."""

from __future__ import annotations

from collections.abc import Sequence

from txraft.fingerprint import Code
from txraft.sessions.comparisons import Activate

_MAX_MODULES = 5
_PAGE = "See docs/deploy.md."

LAST_CONFIRMED_STATE = (
    "the changed code of the other servers gives another state, so the cluster serves nothing until this server is "
    "back. Keep its data, and start it with the old code or the new one"
)


def changes(own: Code | None, active: Activate) -> str:
    """Return the names of this server's modules that the active code lacks, in parentheses; empty if there are none."""
    known = {*active.modules.values()}
    names = [name for name, digest in own.modules.items() if digest not in known] if own else []
    more = f" and {len(names) - _MAX_MODULES} more" if len(names) > _MAX_MODULES else ""
    return f" (in {', '.join(names[:_MAX_MODULES])}{more})" if names else ""


def standby(where: str) -> str:
    return (
        f"This server's code differs from the active code{where}, so it sends its clients to the leader. Finish the "
        "deployment on the other servers, or undo it here."
    )


def confirming(where: str) -> str:
    return (
        f"The code has changed{where}. This server gives clients no results until another server has confirmed its "
        "state, or its code is active."
    )


def difference(where: str, parts: Sequence[str], server_id: str, fingerprint: str) -> str:
    return (
        f"This server's changed code{where} gives another state than the active code, in {', '.join(parts)}. No client "
        "has seen that state. Stop the deployment, and start the old code here; after a crash, it is enough to start "
        "it once and stop it. If calls meet the change, guard it with `self.version`, or write a migration. To take "
        f"the others' state and go on, run `raftctl rebuild {server_id}`, or start with {_flag(fingerprint)}. {_PAGE}"
    )


def last_with_active_code(server_ids: Sequence[str]) -> str:
    return (
        f"only {', '.join(server_ids)} has the active code, and the other voters would be left with unconfirmed "
        "states. Stop it with SIGTERM first, which lets the new code take over, and then repeat this"
    )


def refusal(where: str, parts: Sequence[str], fingerprint: str, missing: Sequence[str]) -> str:
    found = f"The result differs in {', '.join(parts)}" if parts else "Nothing confirms the result"
    others = f"If {', '.join(missing)} has stopped cleanly, starting it is enough. " if missing else ""
    return (
        f"The code has changed{where}, and had to apply commands that the old code may have acknowledged. {found}, so "
        f"this server serves nothing. No data is lost. {others}Start the old code once, and stop it with Ctrl-C or "
        f"SIGTERM when it serves. Then start the new code. To keep what the new code computes, although that can "
        f"change acknowledged results, start with {_flag(fingerprint)}. {_PAGE}"
    )


def never_alike(server_ids: Sequence[str]) -> str:
    return (
        f"The code of {', '.join(server_ids)} differs from this server's. Until all members have the same code, "
        f"nothing keeps a deployment from changing acknowledged results. {_PAGE}"
    )


def _flag(fingerprint: str) -> str:
    return f'`--set accept_changed_code={fingerprint}` (embedded: the argument `accept_changed_code="{fingerprint}"`)'
