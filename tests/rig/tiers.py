"""Decides where each test runs. Each one has exactly one tier, and the gate or the soak runs each tier."""

from __future__ import annotations

import functools
import pathlib
from collections.abc import Set

import pytest

TESTS = pathlib.Path(__file__).parents[1]

TIERS = {
    "quick": "a plain `pytest`, and the gate",
    "gate": "the gate's cheap slow tests, and its short list",
    "seeds": "the gate's fixed seeds and planted bugs",
    "nightly": "the other slow and process tests, which are part of the soak",
    "soak": "what only the soak runs",
}

SEEDS = ("tests/testing/test_campaign.py", "tests/rig/test_mutants.py")

SHORT_LIST = (
    # The docs, the rules on imports, and the rule that each test runs somewhere.
    "tests/project/",
    "tests/process/server/test_loaded_modules.py",
    "tests/rig/test_gate.py",
    # The frozen formats and names.
    "tests/releases/test_frozen_",
    "tests/releases/test_files_of_",
    "tests/releases/test_entries_of_",
    "tests/releases/test_surface.py",
    "tests/releases/test_own_classes.py",
    # With real processes: the README, kill -9, membership, a deployment, a token, a backup, TLS, and upgrades.
    "tests/process/manual/test_readme.py",
    "tests/process/cluster/test_kill.py",
    "tests/process/manual/test_readme_grow.py::test_a_cluster_grows_and_shrinks",
    "tests/process/deploy/test_deployments.py::test_a_change_of_a_busy_command_and_its_rollback",
    "tests/process/deploy/test_plugin_deployments.py::test_a_crash_keeps_the_results",
    "tests/process/deploy/test_copying_switch.py::test_queries_go_on_during_the_copy",
    "tests/process/deploy/test_stored_meanings.py::test_an_inserted_member_is_refused",
    "tests/process/clients/test_login_tokens.py::test_a_token_expires",
    "tests/process/storage/test_backup_processes.py::test_a_restored_cluster_has_all_writes",
    "tests/process/security/test_encrypted_links.py::test_a_running_cluster_changes_to_tls",
    "tests/process/security/test_encrypted_links.py::test_only_the_owner_of_a_certificate_gets_in",
    "tests/releases/test_rolling_upgrade.py::test_no_write_is_lost",
    "tests/releases/test_rolling_upgrade.py::test_a_version_and_a_migration_begin_in_a_mixed_cluster",
    "tests/releases/test_older_releases.py",
    "tests/releases/test_rolling_upgrade.py::test_rows_jobs_and_idempotency_keys_count_once",
)
"""The gate runs the tests whose ids begin so, however long they take, except for cases with the mark `soak`."""

SUBJECTS = {
    "admin": ("admin", "monitoring", "process/admin"),
    "clients": ("client", "api", "frontend", "portability", "process/clients"),
    "cluster": ("core", "node", "process/cluster"),
    "deploy": ("deploy", "user_code", "source_check", "process/deploy"),
    "dev": ("dev", "process/dev"),
    "kv": ("kv", "process/kv"),
    "manual": ("project", "process/manual"),
    "parts": ("parts", "process/parts"),
    "releases": ("releases",),
    "security": ("net", "process/security"),
    "server": ("server", "config", "util", "process/server"),
    "storage": ("storage", "process/storage"),
    "testing": ("testing", "rig"),
    "typed": ("typed",),
}
"""The folders of each subject, for `make subject`."""

SLOW_LIST = TESTS / "slow.txt"


@functools.cache
def slow_tests() -> dict[str, str]:
    """Return the tier that `python -m tests.rig.slow` has chosen for each slow test, by the test's name."""
    rows = [row for line in SLOW_LIST.read_text().splitlines() if (row := line.partition("#")[0].split())]
    for name, *tier in rows:
        if tier not in (["gate"], ["nightly"]):
            raise pytest.UsageError(f"{SLOW_LIST}: write `gate` or `nightly` after {name}")
    return dict(rows)


def tier_of(name: str, marks: Set[str]) -> str:
    """Return the tier of a case with these marks. `name` is its id without parameters."""
    if "alone" in marks:
        # Even with the mark `soak`, since no other tier runs tests one by one.
        return "nightly"
    if "soak" in marks:
        return "soak"
    if not marks & {"slow", "long"}:
        return "quick"
    if "long" in marks and "process" not in marks:
        return "seeds" if name.startswith(SEEDS) else "soak"
    if name.startswith(SHORT_LIST):
        return "gate"
    return "nightly" if "process" in marks else slow_tests().get(name, "gate")
