"""A cluster of real processes, and further servers that join it."""

import re
import shutil
import time

from tests.support.processes import RAFTCTL, TWISTD, free_ports, run, started, wait_until


class Servers:
    """Five servers, of which `servers=` lists the first three."""

    def __init__(self, path, stack):
        self.path, self.stack, self.processes = path, stack, {}
        self.ids = [f"127.0.0.1:{port}" for port in free_ports(5)]
        self.addresses, self.kv_ports = [*self.ids], {}

    def start(self, number, *lines, command=(*TWISTD, "-n", "--pidfile=", "raftcore", "-c", "raft.conf")):
        home, port = self.path / str(number), self.ids[number].partition(":")[2]
        home.mkdir(exist_ok=True)
        self.kv_ports[number], admin_port = free_ports(2)
        rpc_port = self.addresses[number].partition(":")[2]
        ports = f"rpc_port={rpc_port}\nkv_port={self.kv_ports[number]}\nhttp_server_port={admin_port}"
        tls = [f"tls_dir={each}" for each in self.path.glob(f"certs/*{port}")]
        listed = [] if any(line.startswith("servers=") for line in lines) else [f"servers={','.join(self.ids[:3])}"]
        (home / "raft.conf").write_text("\n".join([*listed, ports, *tls, *lines, ""]))
        self.processes[number] = self.stack.enter_context(started(command, home))

    def kill(self, number):
        self.processes[number].kill()
        self.processes[number].wait()

    def wipe(self, number):
        self.kill(number)
        shutil.rmtree(self.path / str(number))

    def raftctl(self, number, *words):
        return run([*RAFTCTL, *words, "--config", "raft.conf"], self.path / str(number)).stdout

    def logs(self, number, pattern):
        wait_until(lambda: re.search(pattern, (self.path / str(number) / "output").read_text()), pattern)

    def join(self, number, verdict):
        began = time.monotonic()
        self.start(number, "auto_join=yes")
        self.logs(number, verdict)
        print(f"{time.monotonic() - began:.1f} s until {verdict!r}")
