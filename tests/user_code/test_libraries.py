"""The versions of the distributions that a machine imports."""

import pytest

from tests.support.projects import Project, bank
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


def test_the_users_own_distribution_is_no_library(site):
    site.write(installed("shop", "9", "shop/__init__.py", "shop/bank.py", "shop/rules.py"))
    machine = site.load("shop.bank:Bank", {"shop/bank.py": bank(top="import money, shop.rules")})
    assert code_of(machine).libraries == {"py-money-tools": "1.5"}


def test_the_version_of_a_library_leaves_the_fingerprint_alone(tmp_path, monkeypatch, site):
    project = Project(tmp_path, monkeypatch)
    before = code_of(project.load("bank:Bank", {"bank.py": bank(top="import debian")}))
    site.write({"debian-4.dist-info/METADATA": "Name: debian\nVersion: 5\n"})
    after = code_of(project.load("bank:Bank"))
    project.forget()
    assert (after.fingerprint, after.libraries) == (before.fingerprint, {"debian": "5"})
