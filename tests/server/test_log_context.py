"""Only txraft's own connections go without the context of Twisted's old log."""

from __future__ import annotations

from types import SimpleNamespace

from twisted.python import context, log

from txraft.server.process.log_context import skip_log_context


def prefix_in(selectable):
    return log.callWithLogger(selectable, lambda: context.get(log.ILogContext)["system"])


def test_other_connections_keep_their_prefix_and_the_patch_is_undone(request):
    original, plain = log.callWithLogger, SimpleNamespace(logPrefix=lambda: "Echo,0")
    own = SimpleNamespace(logPrefix=lambda: "Link,0", txraft_has_no_log_prefix=True)
    request.addfinalizer(undo := skip_log_context(None))
    assert (prefix_in(plain), prefix_in(own)) == ("Echo,0", "-")
    undo()
    assert log.callWithLogger is original


def test_an_exception_is_still_logged_with_the_prefix(request, monkeypatch):
    logged = []
    monkeypatch.setattr(log, "err", lambda system: logged.append(system))
    request.addfinalizer(skip_log_context(None))
    log.callWithLogger(SimpleNamespace(logPrefix=lambda: "Link,0", txraft_has_no_log_prefix=True), lambda: 1 / 0)
    assert logged == ["Link,0"]
