"""A child shows where the user's code has raised an exception, and never the text."""

import pytest

from txraft.errors import ConfigError
from txraft.user_code.redaction import redacted

LIBRARY = "def parse():\n    raise ValueError('hunter2')"
CALLER = "try:\n    exec(code, names)\nexcept BaseException as error:\n    caught = error"


def raised_by(source, path="/app/shop/conf.py", name="shop.conf"):
    library = {"__name__": "library"}
    exec(compile(LIBRARY, "/lib/site-packages/library.py", "exec"), library)
    caller = {"__name__": "txraft.child", "code": compile(source, path, "exec"), "names": library | {"__name__": name}}
    exec(CALLER, caller)
    return caller["caught"]


@pytest.mark.parametrize("path", ["/app/shop/conf.py", "/lib/site-packages/shop/conf.py"])
@pytest.mark.parametrize(
    ("source", "shown"),
    [
        ("parse()", "ValueError"),
        ("raise SystemExit('hunter2')", "SystemExit"),
        ("import txraft.errors; raise txraft.errors.ConfigError('hunter2')", "ConfigError"),
        ("import no_such_module", "ModuleNotFoundError for no_such_module"),
    ],
)
def test_an_error_shows_its_class_and_the_users_line(path, source, shown):
    assert redacted(raised_by(f"\n{source}", path)) == f"{shown} at {path}:2"


def test_an_error_of_txraft_that_quotes_the_users_error_is_redacted():
    error = ConfigError("it can't be built: hunter2")
    error.__context__ = raised_by("parse()")
    assert redacted(error) == "ValueError at /app/shop/conf.py:1"


def test_an_error_of_txraft_alone_keeps_its_text():
    assert redacted(raised_by("open('/no/such/file')", name="txraft.storage")) == ""
