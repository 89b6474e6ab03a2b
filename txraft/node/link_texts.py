"""Finds the state of a link for any `ITransport`. That interface only has a status text, which is parsed if needed."""

from __future__ import annotations

from txraft.seams import CONNECTING, REFUSED, ITransport, LinkDiagnosis, LinkState


def diagnose_link(transport: ITransport, server_id: str) -> LinkDiagnosis:
    """Return the state of the link to a peer. For a program's own transport, parse the text of `link_status`."""
    if diagnose := getattr(transport, "diagnose_link", None):
        diagnosis: LinkDiagnosis = diagnose(server_id)
        return diagnosis
    return read_link_status(transport.link_status(server_id))


def read_link_status(text: str) -> LinkDiagnosis:
    """Parse a result of `ITransport.link_status` into a `LinkDiagnosis`."""
    if text == "connected":
        return LinkDiagnosis(LinkState.CONNECTED)
    if text == CONNECTING:
        return LinkDiagnosis(LinkState.CONNECTING)
    if text.startswith(REFUSED):
        return LinkDiagnosis(LinkState.REFUSED, refusal=text.removeprefix(REFUSED))
    if text.startswith(("no answer", "no handshake")):
        return LinkDiagnosis(LinkState.SILENT)
    if text.startswith(("Connection was", "Connection to the other side was")):
        return LinkDiagnosis(LinkState.CLOSED)
    if text.startswith("cannot connect: ") or " " not in text:
        return LinkDiagnosis(LinkState.UNREACHABLE, text.removeprefix("cannot connect: "))
    return LinkDiagnosis(LinkState.REFUSED)
