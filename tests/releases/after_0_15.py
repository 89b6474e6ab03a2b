"""Steps of the tests that upgrade a real cluster of release 0.15, and then deploy a class."""

from tests.support.processes import DEADLINE_S, TWISTD, run, wait_until

SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000", "state_machine=shop:Shop", "auto_join=yes"]


def upgrade(cluster, host):
    cluster.upgrade(host)
    if not any(each.checkout for each in cluster.hosts):
        wait_until(lambda: all("rules of txraft 0.16" in each.output for each in cluster.hosts), "the new level")


def check_config(host, candidate):
    """Return the refusal of `--check-config`, or an empty text. The server keeps running."""
    installed = host.release
    host.install(candidate)
    done = run([*TWISTD, "raftcore", "--config", "../raft.conf", "--check-config"], host.directory / "app")
    host.install(installed)
    return done.stderr if done.returncode else ""


def refusal_at_start(host, candidate):
    host.start(candidate)
    assert host.process.wait(DEADLINE_S) == 1
    return host.output.rpartition("--- start")[2]
