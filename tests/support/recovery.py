"""Stopped servers on a real or a simulated disk, for the tests of `raftctl recover`."""

from __future__ import annotations

from tests.support.storage_cases import run
from txraft.admin.cli.recover import carry_out, disk_state_of, plan_recovery
from txraft.core.log import EntryKind
from txraft.storage.writer import InlineWriter


def configuration(index, one, term=1):
    return run(index, [one.encode()], term=term, kind=EntryKind.CONFIGURATION)


CONFIG = "interface=127.0.0.1\nrpc_port=29922\nservers=127.0.0.1:29922,127.0.0.1:29923\ncluster_name=blue\n"


def real_store(config):
    from txraft.config.disk import make_store
    from txraft.config.reading import load_config

    return make_store(load_config(str(config), (), str), InlineWriter(), InlineWriter())


def load_cluster_id(config):
    from txraft.config.reading import load_config

    return load_config(str(config), (), str).cluster_id


def recover_disk(cluster, server_id):
    """Do what `raftctl recover` does, on a simulated disk."""
    server = cluster.servers[server_id]
    store = cluster._store(server, server.disk, InlineWriter(), InlineWriter())
    carry_out(plan_recovery(disk_state_of(store.open(must_exist=True)), (), random_bits=5), store)
    store.close()
