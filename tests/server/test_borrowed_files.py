"""What a child takes from the installed files, because no source archive has it."""

import shutil

import attrs
import msgspec
import pytest

from tests.support.projects import bank, in_asyncio, order_for, replay_all, replayed
from txraft.deploy.replay.replay_job import report_on
from txraft.deploy.source_archive import process
from txraft.errors import ChildFailed
from txraft.user_code.fingerprint import code_of

pytestmark = [pytest.mark.process, pytest.mark.full]


@in_asyncio
async def test_lazy_settings_must_be_unchanged_or_be_judged_by_a_digest(project):
    source = bank("self.total += importlib.import_module('SITE_SETTINGS'.lower()).RATE", "import importlib")
    machine = project.load("bank:Bank", {"bank.py": source, "site_settings.py": "RATE = 2"})
    async with project.serving(machine) as server:
        await server.call(machine.add, 1)
        await replay_all(server, machine)
        await server.call(machine.add, 1)
        project.write({"site_settings.py": "RATE = 2\nDEBUG = False"})
        node = server.node
        request, runs = order_for(node, code_of(machine).fingerprint)
        chunks = [*node.machine.snapshot()]
        digest = msgspec.structs.replace(report_on(node._state, lambda: None), index=request.meta.last_index)
        with pytest.raises(ChildFailed, match="site_settings, which isn't in the archive and may have changed"):
            await replayed(node, request, runs)
        assert await replayed(node, attrs.evolve(request, expected=digest), runs) == chunks


@in_asyncio
async def test_a_child_runs_in_the_present_release_if_its_own_was_deleted(project, tmp_path, monkeypatch):
    monkeypatch.chdir(project.directory)
    monkeypatch.setattr(process, "_home", str(tmp_path / "current"))
    top = "from pathlib import Path\nRATE = Path('.env').read_text() + Path(__file__).with_name('.env').read_text()"
    machine = project.load("bank:Bank", {"bank.py": bank("self.total += int(RATE)", top), ".env": "2"})
    async with project.serving(machine) as server:
        assert await server.call(machine.add, 1) == 22
        shutil.copytree(project.directory, tmp_path / "current")
        shutil.rmtree(project.directory)
        try:
            await replay_all(server, machine)
        finally:
            monkeypatch.chdir(tmp_path)
