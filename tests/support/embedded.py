"""The programs of docs/embed.md, and the files that they need."""

import pathlib

from tests.support.processes import ROOT, free_ports
from tests.support.readme import blocks

BLOCKING, WITHOUT_FILE, TASK, FLASK, AT_EXIT, ASYNCIO, FASTAPI, TAC, TELLER, REACT = blocks("python", "embed.md")


def configure(directory: pathlib.Path, count: int = 1) -> list[pathlib.Path]:
    """Write the configurations of a cluster, each in a directory of its own. Return their paths."""
    ports = free_ports(2 * count)
    members = ",".join(f"127.0.0.1:{port}" for port in ports[:count])
    paths = []
    for rpc_port, client_port in zip(ports[:count], ports[count:], strict=True):
        paths.append(directory / str(rpc_port) / "raft.conf")
        paths[-1].parent.mkdir()
        ours = f"rpc_port={rpc_port}\nclient_port={client_port}\nhttp_server_port=off\n"
        paths[-1].write_text(f"servers={members}\n{ours}")
    return paths


def prepare(directory: pathlib.Path) -> None:
    (directory / "bank.py").write_text((ROOT / "examples" / "bank" / "bank.py").read_text())
