import importlib
import sys

import pytest

from txraft.core.levels import Level
from txraft.errors import UnsafeCode
from txraft.source_check.check import require_safe
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.advice import UnfitClass
from txraft.typed.versions.atomicity import require_fitting_rule
from txraft.typed.versions.schemas import follow, schema_of


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that writes files, given by name, and returns the `MAIN` of app.py."""
    monkeypatch.syspath_prepend(tmp_path)

    def load(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        importlib.invalidate_caches()
        return importlib.import_module("app").MAIN

    before = set(sys.modules)
    yield load
    for name in sys.modules.keys() - before:
        if (tmp_path / name.partition(".")[0]).is_dir() or (tmp_path / f"{name}.py").exists():
            del sys.modules[name]


@pytest.fixture
def refusal(load):
    """
    Return a function that checks a program like `load`, and returns the refusal's lines, or an empty list.

    Unless `is_atomic`, a typed class is judged as the active code of a cluster that release 0.15 has started.
    """

    def refusal(files, is_atomic=True):
        main = load(files)
        is_plugin = not hasattr(main, "wake_at")
        machine = (main.build({}) if hasattr(main, "build") else main()) if is_plugin else None
        try:
            assert require_safe(machine or TypedStateMachine(main), is_new=is_atomic) == []
            if machine is None and not is_atomic:
                require_fitting_rule(main, follow(None, schema_of(main), Level.V0_15), False, False)
        except (UnsafeCode, UnfitClass) as error:
            return str(error).splitlines()
        return []

    return refusal
