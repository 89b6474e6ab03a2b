"""The versions and files of the distributions that a machine imports."""

import json
import os
import platform

import pytest

from tests.support.projects import Project, bank
from txraft.user_code import modules
from txraft.user_code.fingerprint import code_of


def installed(name, version, *paths, listed=True):
    """Return the files of a distribution."""
    info = f"{name}-{version}.dist-info"
    files = dict.fromkeys(paths, "") | {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    }
    return files | ({f"{info}/RECORD": "".join(f"{path},,\n" for path in paths)} if listed else {})


@pytest.fixture
def site(tmp_path, monkeypatch):
    made = Project(tmp_path, monkeypatch, "site-packages")
    made.write(installed("Py_Money.Tools", "1.5", "money/__init__.py", "money/rates.py"))
    made.write(installed("acme_tax", "2", "acme/cloud/tax/__init__.py") | installed("acme_mail", "3", "acme/mail.py"))
    made.write(installed("debian", "4", "debian.py", listed=False))
    yield made
    made.forget()


@pytest.mark.parametrize(
    ("top", "body", "expected"),
    [
        ("import json, txraft.parts", "pass", {}),
        ("from money.rates import *", "pass", {"py-money-tools": "1.5"}),
        ("", "from money import anything", {"py-money-tools": "1.5"}),
        ("", "from acme.cloud import tax", {"acme-tax": "2"}),
        ("import helpers", "import acme.mail", {"acme-mail": "3", "debian": "4"}),
        ("try:\n    import not_installed\nexcept ImportError:\n    import debian", "pass", {"debian": "4"}),
        ("import typing\nif typing.TYPE_CHECKING:\n    import money", "pass", {}),
        ("if __name__ == '__main__':\n    import money", "pass", {}),
    ],
)
def test_the_libraries_are_those_that_the_modules_import(tmp_path, monkeypatch, site, top, body, expected):
    project = Project(tmp_path, monkeypatch)
    machine = project.load("bank:Bank", {"bank.py": bank(body, top), "helpers.py": "import debian"})
    project.forget()
    assert code_of(machine).libraries == expected
    assert code_of(machine).builds.keys() == {"Python", *expected}


@pytest.mark.gate
def test_the_users_own_distribution_is_no_library(site):
    site.write(installed("shop", "9", "shop/__init__.py", "shop/bank.py", "shop/rules.py"))
    machine = site.load("shop.bank:Bank", {"shop/bank.py": bank(top="import money, shop.rules")})
    assert code_of(machine).libraries == {"py-money-tools": "1.5"}


@pytest.mark.gate
def test_a_distribution_without_metadata_leaves_the_fingerprint_alone(site):
    def code():
        modules._distributions.cache_clear()
        return code_of(site.load("shop.bank:Bank"))

    site.write(
        installed("shop", "1", "shop/__init__.py", "shop/bank.py", "rules.py") | installed("half", "1", "half.py")
    )
    site.write({"shop/bank.py": bank(top="import half, money, rules")})
    before = code()
    site.write({"half-1.dist-info/METADATA": None})
    assert (code(), sorted(before.modules)) == (before, ["rules", "shop.bank"])


def test_the_version_of_a_library_leaves_the_fingerprint_alone(tmp_path, monkeypatch, site):
    project = Project(tmp_path, monkeypatch)
    before = code_of(project.load("bank:Bank", {"bank.py": bank(top="import debian")}))
    site.write({"debian-4.dist-info/METADATA": "Name: debian\nVersion: 5\n"})
    after = code_of(project.load("bank:Bank"))
    project.forget()
    assert (after.fingerprint, after.libraries) == (before.fingerprint, {"debian": "5"})


@pytest.fixture
def project(tmp_path, monkeypatch):
    made = Project(tmp_path, monkeypatch)
    yield made
    made.forget()


def test_only_the_minor_version_of_python_counts(project):
    code = code_of(project.load("bank:Bank", {"bank.py": bank()}))
    assert (code.builds, code.release) == ({"Python": platform.python_version().rpartition(".")[0]}, "")


@pytest.mark.parametrize(
    ("path", "changed"),
    [
        ("money/rates.py", {"py-money-tools"}),
        ("_fees/core.py", {"fees"}),
        ("debian.py", {"debian"}),
        ("acme/unlisted/deep/other.py", {"acme-unlisted"}),
        ("acme/cloud/tax/__init__.py", {"acme-tax"}),
        ("acme/mail.py", set()),
        ("money/plugin_of_another_library.py", set()),
        ("_fees/speed.so", set()),
        ("../bin/fees.py", set()),
    ],
)
def test_a_build_changes_with_the_source_of_its_library(project, site, path, changed):
    site.write(installed("fees", "0.1.0", "fees.py", "_fees/core.py", "_fees/speed.so", "../bin/fees.py"))
    site.write(installed("acme_unlisted", "1", "acme/unlisted/__init__.py", "acme/unlisted/a.py", listed=False))
    source = bank("import money, fees, debian, acme.cloud.tax, acme.unlisted.a")
    before = code_of(project.load("bank:Bank", {"bank.py": source}))
    site.write({path: "RATE = 5"})
    after = code_of(project.load("bank:Bank"))
    assert after.libraries == before.libraries
    assert {name for name, _ in after.builds.items() ^ before.builds.items()} == changed


def test_an_upgrade_that_leaves_the_old_metadata_has_the_build_of_a_fresh_install(tmp_path, monkeypatch, project, site):
    newer = installed("Py_Money.Tools", "1.6", "money/__init__.py", "money/added.py")
    before = code_of(project.load("bank:Bank", {"bank.py": bank("import money")}))
    (tmp_path / "site-packages/money/rates.py").unlink()
    site.write(newer)
    upgraded = code_of(project.load("bank:Bank"))
    Project(tmp_path, monkeypatch, "elsewhere").write(newer)
    fresh = code_of(project.load("bank:Bank"))
    # The log has the versions as earlier releases have found them.
    assert before.libraries == upgraded.libraries != fresh.libraries
    assert before.builds != upgraded.builds == fresh.builds


def test_the_release_is_the_one_that_was_installed_last(tmp_path, site):
    for time, version in enumerate(["1.3.0", "1.5.0", "1.4.0"]):
        site.write(installed("shop", version, "shop/__init__.py", "shop/bank.py"))
        os.utime(tmp_path / f"site-packages/shop-{version}.dist-info", (time, time))
        assert code_of(site.load("shop.bank:Bank", {"shop/bank.py": bank()})).release == f"shop {version}"


@pytest.mark.parametrize(
    ("name", "text", "release"),
    [
        ("shop.pth", "{}/my shop\n", "shop 2"),
        ("shop-2.dist-info/top_level.txt", "bank\n", "shop 2"),
        ("shop.pth", "{}/my shop/src\n", ""),
    ],
)
def test_an_editable_install_names_the_release_of_its_own_modules(tmp_path, monkeypatch, site, name, text, release):
    origin = json.dumps({"dir_info": {"editable": True}, "url": (tmp_path / "my shop").as_uri()})
    site.write(installed("shop", "2", "shop.pth"))
    site.write({"shop-2.dist-info/direct_url.json": origin, name: text.format(tmp_path)})
    project = Project(tmp_path, monkeypatch, "my shop")
    code = code_of(project.load("bank:Bank", {"bank.py": bank()}))
    project.forget()
    assert code.release == release
