"""Operators filter the log by the loggers' names, so these stay when a module moves."""

import importlib

import pytest

from txraft.compat.moved import MOVED


@pytest.mark.parametrize(
    "name",
    [
        "txraft.deploy.plugin_relay",
        "txraft.node.belonging",
        "txraft.node.deployments.deployments.Deployments",
        "txraft.node.deployments.evidence",
        "txraft.node.deployments.migrations",
        "txraft.node.deployments.replays",
        "txraft.node.deployments.reporter.Reporter",
        "txraft.node.deployments.stopping",
        "txraft.node.joining",
        "txraft.node.node.RaftNode",
        "txraft.node.replicas.comparison.Replicas",
        "txraft.node.replicas.rebuilding",
        "txraft.server.kept_source.service",
    ],
)
def test_a_logger_has_the_name_that_it_was_released_with(name):
    module = importlib.import_module(name if name in MOVED else name.rpartition(".")[0])
    assert module._log.namespace == name
