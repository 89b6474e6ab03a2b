"""On Python 3.15, txraft 0.7 has hashed a new field of each import. Its logs, archives and copies still match."""

import ast
import re
import shutil
import sys

import attrs
import pytest
from msgspec.structs import replace

from tests.support.plugin_rollouts import PluginCluster, plugin_shop
from tests.support.processes import RAFTCTL, TWISTD, run
from tests.support.projects import bank
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Cluster, Release, shop
from txraft.deploy.rules.own_code import id_of
from txraft.deploy.texts import changes
from txraft.sessions.active_code import Activate
from txraft.user_code.dependencies import source_of, with_keys
from txraft.user_code.fingerprint import code_of

pytestmark = pytest.mark.full

LIKE_3_15 = """
import ast as _ast
for _kind in (_ast.Import, _ast.ImportFrom):
    _kind._fields, _kind.is_lazy = (*_kind._fields, "is_lazy"), 0
"""
PRICE = 'PRICE = Path(__file__).with_name("price").read_text()'
PACKAGE = {"app/shop/__init__.py": "import shop.extra", "app/shop/extra.py": "import os", "app/shop/price": "3"}
TYPED = Release(PACKAGE | {"app/shop/machine.py": shop("price = PRICE", PRICE)}, "shop.machine")
PLUGIN = Release(PACKAGE | {"app/shop/machine.py": plugin_shop("price = PRICE", PRICE)}, "shop.machine")
BANK = {
    "shop/__init__.py": "import shop.extra",
    "shop/extra.py": "import os",
    "shop/rates.py": "import math\nRATE = 1",
    "shop/price": "4",
    "shop/bank.py": bank(top=f"from pathlib import Path\nfrom shop.rates import RATE\n{PRICE}"),
}


@pytest.fixture(scope="module")
def old_txraft(tmp_path_factory):
    """The directory of txraft 0.7, which hashes as it does on Python 3.15."""
    directory = check_out("0.7", tmp_path_factory.mktemp("old"))
    if "is_lazy" not in ast.Import._fields:
        with (directory / "txraft/__init__.py").open("a") as file:
            file.write(LIKE_3_15)
    return directory


def run_old(old_txraft, project, *command):
    done = run(["env", f"PYTHONPATH={old_txraft}", *command], project.directory)
    assert done.returncode == 0, done.stderr
    return done.stdout


def recorded_by(old_txraft, project):
    """Return the entry with which the old txraft would activate the project's bank."""
    program = """if True:
        from shop.bank import Bank
        from txraft.user_code import dependencies, fingerprint
        dependencies.source_of(Bank)
        code = fingerprint.code_of(Bank)
        print((code.fingerprint, code.modules, code.further))"""
    fingerprint, modules, dependencies = ast.literal_eval(run_old(old_txraft, project, sys.executable, "-c", program))
    return Activate(fingerprint, modules, 1, {}, dependencies=dependencies, stated_level=7)


def loaded(project, reference, files=None):
    source_of(machine := project.load(reference, files))
    return code_of(machine)


def test_an_entry_matches_the_same_code_and_names_only_what_has_changed(old_txraft, project):
    code = loaded(project, "shop.bank:Bank", BANK)
    entry = recorded_by(old_txraft, project)
    assert entry.fingerprint != code.fingerprint and len(entry.dependencies) == 3
    assert entry.names(id_of(code, entry)) and not changes(code, entry)
    for name, text, title in [("extra.py", "import re", "shop/extra.py"), ("price", "5", "shop/price")]:
        code = loaded(project, "shop.bank:Bank", BANK | {f"shop/{name}": text})
        assert (entry.names(id_of(code, entry)), changes(code, entry)) == (False, f" (in {title})")
    code = loaded(project, "shop.bank:Bank", BANK | {"shop/rates.py": "import math\nRATE = 2"})
    assert (id_of(code, entry).fingerprint, changes(code, entry)) == (code.fingerprint, " (in shop.rates)")


def test_keys_count_under_an_entry_with_the_old_hashes(old_txraft, project):
    code = loaded(project, "shop.bank:Bank", BANK)
    entry = recorded_by(old_txraft, project)
    one, other = (with_keys(code, {"bank_limit": value}) for value in "12")
    entry = replace(entry, stated_level=8, keys=id_of(one, entry).keys)
    assert entry.names(id_of(one, entry)) and not changes(one, entry)
    assert (entry.names(id_of(other, entry)), changes(other, entry)) == (False, " (in the key bank_limit)")


def test_a_copy_by_the_old_txraft_is_the_code_of_its_entry(old_txraft, project):
    project.write(BANK)
    entry = recorded_by(old_txraft, project)
    run_old(old_txraft, project, *RAFTCTL, "copy-code", "shop.bank:Bank")
    assert entry.names(id_of(loaded(project, "shop_v1:Bank"), entry))
    assert not entry.names(id_of(loaded(project, "shop_v1:Bank", {"shop_v1/shop/extra.py": "import re"}), entry))


# -- real processes


@pytest.fixture
def old_cluster(old_txraft, tmp_path, stack):
    def start(kind, release, size):
        cluster = kind(tmp_path, stack, attrs.evolve(release, environment={"PYTHONPATH": str(old_txraft)}), size)
        stack.callback(lambda: print(cluster.logs()))
        assert cluster.outcome() == KEPT
        return cluster

    return start


def with_price_5(release, ending=""):
    source = release.files["app/shop/machine.py"] + ending
    return release.changed({"app/shop/machine.py": source.replace("price = PRICE", "price = 5")})


@pytest.mark.parametrize(("kind", "release"), [(Cluster, TYPED), (PluginCluster, PLUGIN)])
def test_the_upgrade_is_no_deployment_and_the_new_archives_replay_the_log(old_cluster, kind, release):
    cluster = old_cluster(kind, release, 3)
    old_archives = [path for host in cluster.hosts for path in host.directory.rglob("kept-source/*.zip")]
    cluster.crash(release)
    assert cluster.outcome() == KEPT and "has changed" not in cluster.logs()
    assert len(old_archives) == 3
    for path in old_archives:
        # A server may already have replaced it.
        path.unlink(missing_ok=True)
    # A typed class's first edit after the upgrade needs a higher version.
    cluster.crash(with_price_5(release, "    version = 2\n" if release is TYPED else ""))
    assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"5"}, [])


@pytest.mark.parametrize(("kind", "release"), [(Cluster, TYPED), (PluginCluster, PLUGIN)])
def test_an_old_archive_replays_the_log(old_cluster, kind, release):
    cluster = old_cluster(kind, release, 1)
    cluster.crash(with_price_5(release))
    assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"5"}, [])


@pytest.mark.parametrize("is_upgraded", [False, True])
@pytest.mark.parametrize("is_edited", [False, True])
def test_a_copy_of_the_active_code_migrates_without_a_deployment_of_its_own(old_cluster, is_upgraded, is_edited):
    cluster = old_cluster(Cluster, TYPED, 1)
    [host] = cluster.hosts
    app, config = host.directory / "app", ["--config", str(host.directory / "raft.conf")]
    if is_upgraded:
        [old_archive] = host.directory.rglob("kept-source/*.zip")
        cluster.crash(TYPED)
        assert cluster.outcome() == KEPT
        old_archive.unlink()
    check = [*TWISTD, "raftcore", "--check-config", *config, "--set", "state_machine=shop.machine:Shop"]
    assert (checked := run(check, app)).returncode == 0 and "has changed" not in checked.stdout
    migration = "version = 2\n@migration\ndef from_1(self, old: shop_v1.Shop) -> None:\n    pass"
    source = shop("price = 5", "import shop_v1\nfrom txraft import migration", members=migration)
    new = TYPED.changed({"app/shop/machine.py": source})
    host.install(new if is_edited else TYPED)
    shutil.rmtree(app / "shop/__pycache__", ignore_errors=True)
    assert (copied := run([*RAFTCTL, "copy-code", "shop.machine:Shop", *config], app)).returncode == 0, copied.stderr
    cluster.crash(new)
    cluster._wait(lambda: "version 2 of Shop is active" in host.output, "the migration")
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"5"})
    assert not re.search("archived code|with the source archive|archive computes|can't replay the log", host.output)
