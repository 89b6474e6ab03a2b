"""Which files `raftctl dev --reload` watches."""

import json
import os
import py_compile
import sys

import pytest

from tests.support.processes import run
from txraft.dev.watching import Digests, ImportWatch, digest_of
from txraft.user_code.dependencies import Source
from txraft.user_code.import_trace import FileManifest

# In a process of its own, since an audit hook stays for ever.
IMPORT = """
import contextlib, json
from txraft.dev.watching import ImportWatch
files = {}
with ImportWatch(files.__setitem__), contextlib.suppress(ImportError):
    import shop
print(json.dumps(files))
"""


def save(path, text):
    path.write_text(text)
    os.utime(path, (1e9, 1e9))


@pytest.mark.gate
def test_a_failed_import_reports_what_it_has_read_and_missed_despite_stale_bytecode(tmp_path):
    source = "open('rates.txt').read(); open('app.log').read(); open('app.log', 'a'); import csv, new"
    save(tmp_path / "shop.py", "#" * len(source))
    py_compile.compile(tmp_path / "shop.py")
    for name, text in {"shop.py": source, "rates.txt": "1", "app.log": ""}.items():
        save(tmp_path / name, text)
    files = json.loads(run([sys.executable, "-c", IMPORT], tmp_path).stdout)
    read = [str(tmp_path / name) for name in ("shop.py", "rates.txt")]
    assert {path: digest for path, digest in files.items() if digest} == {path: digest_of(path) for path in read}
    assert files[str(tmp_path / "new.py")] == ""


def test_a_search_for_plugins_on_the_import_path_is_not_watched(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    manifest, files = FileManifest(listings={str(tmp_path): [], (rates := str(tmp_path / "rates")): []}), {}
    ImportWatch(files.__setitem__).add_source(Source({}, {}, frozenset(), [], manifest, {}, "", "", []))
    assert [*files] == [rates]


def test_only_the_content_counts(tmp_path):
    digests, seen = Digests(), []
    for text in ("1", "2", "1"):
        save(tmp_path / "a.py", text)
        seen.append(digests.of(str(tmp_path / "a.py")))
    assert seen[0] == seen[2] != seen[1]


def test_a_directory_changes_by_a_new_file_but_not_by_those_of_an_editor(tmp_path):
    empty = digest_of(str(tmp_path))
    for name in (".a.py.swp", "a.py~", "#a.py#", "__pycache__"):
        (tmp_path / name).touch()
    assert digest_of(str(tmp_path)) == empty
    (tmp_path / "a.py").touch()
    assert digest_of(str(tmp_path)) != empty
