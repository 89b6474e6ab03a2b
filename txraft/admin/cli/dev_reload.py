"""
`raftctl dev --reload`: deploy the code after each save.

A reload is an ordinary deployment with all servers at once, so it keeps the data in the same way. New processes first
load and check the code (`txraft.server.dev_server`). Only then do the old servers stop, with their snapshots. Some code
fails only when it reads the state. Then a copy of the old files is deployed again.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Sequence
from typing import Any

from txraft.admin.cli.dev_cluster import (
    SLOW_STOP_S,
    DevCluster,
    NotServing,
    ServerProcess,
    afresh_advice,
    failed_migration,
    why_taken,
)
from txraft.admin.client.asking import Answer
from txraft.user_code.watching import Digests, stamps_of

PATIENCE_S = 5.0
"""A save interrupts the start of servers only after this time, since a stop in the middle may cost a replay."""


class ReloadingCluster(DevCluster):
    """
    A development cluster that restarts its servers whenever the state machine's files change.

    After its first successful start, it survives errors in the code, and runs until Ctrl-C.
    """

    def __init__(self, machine: str, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._machine = machine
        self._digests = Digests()
        # The processes of the last attempt. They know what they have read.
        self._loaders: list[ServerProcess] = []
        # What earlier attempts have read, with the digests at the last one's start. That one may fail sooner.
        self._earlier: dict[str, str] = {}
        self._serving_code = ""
        self._copies = os.path.abspath(os.path.join(self._directory, ".reload"))
        self._is_switching = True

    async def _run(self) -> None:
        while True:
            saved = None
            try:
                await self._reload()
            except NotServing as error:
                if not self._has_leader:
                    raise
                saved = stamps_of(self._watched())
                self._report(str(error))
            self._is_switching = False
            # After a failure, a save without a change counts, too. The cure may be an SQL script, or a `pip install`.
            while not (self._changes() or (saved and stamps_of(saved) != saved)):
                await self._pause()
            names = [os.path.relpath(path) for path in await self._settled()]
            self._say(f"raftctl: reloading{' for ' * bool(names)}{', '.join(names[:3])}{', ...' * (len(names) > 3)}")

    def _report(self, problem: str) -> None:
        self._say(f"raftctl: the new code can't serve:\n{problem}")
        is_serving = any(each.is_running for each in self._processes)
        if "doesn't fit the data" in problem or not is_serving:
            self._say(f"raftctl: or, after Ctrl-C, {afresh_advice(self._directory)}")
        if is_serving:
            self._say("raftctl: the old code serves on. Correct the code, and save it")
        else:
            self._say(
                "raftctl: no server runs. To follow advice with `--set`, press Ctrl-C, and add that option to "
                "`raftctl dev`. Otherwise, correct the code, and save it"
            )

    # -- the files

    def _read(self) -> set[tuple[str, str]]:
        """
        Return the path and hash of each file that the servers have read at the last reload, to detect later edits.
        """
        items = (item for each in self._loaders for item in (self._earlier | each.files).items())
        return {(path, digest) for path, digest in items if digest is not None}

    def _watched(self) -> set[str]:
        return {path for path, _ in self._read()}

    def _changes(self) -> dict[str, str]:
        """Return the new hash of each watched file that has changed since the last reload, by path."""
        return {path: now for path, old in self._read() if (now := self._digests.of(path)) != old}

    async def _settled(self) -> list[str]:
        """Return the changed files, as soon as an editor or git has ended its writes."""
        last = None
        while last != (last := self._changes()):
            await self._pause()
        return sorted(last)

    async def _until(self, is_done: Callable[[], object], news: str = "", after_s: float = 0.0) -> None:
        """Poll until `is_done` returns true. Print the message `news` once if that takes longer than `after_s`."""
        due = self._reactor.seconds() + after_s
        while not is_done():
            if news and self._reactor.seconds() >= due:
                self._say(f"raftctl: {news}")
                news = ""
            await self._pause()

    # -- one attempt

    async def _reload(self) -> None:
        """
        Restart the servers with the current files. Return early if the files change again meanwhile.

        :raises NotServing: the new code can't be imported or can't serve.
        """
        began, new = self._reactor.seconds(), os.path.join(self._copies, "new")
        shutil.rmtree(new, ignore_errors=True)
        self._earlier = {path: self._digests.of(path) for path in self._watched()}
        self._loaders = self._spawn_loaders(copy_to=new)
        if not await self._prepare(self._loaders):
            return
        self._earlier, old = {}, self._processes
        try:
            answers = await self._switch(self._loaders)
        except NotServing:
            await self._stop_servers()
            # Code that has hung or failed at an entry would do so again.
            if self._serving_code and not all(each.has_failed for each in old):
                await self._go_back()
            raise
        if not answers:
            return
        self._keep(new)
        if not self._has_leader:
            self._show_table(answers)
        elif not failed_migration(answers):
            pids = ", ".join(f"{each.server.name} has pid {each.transport.pid}" for each in self._processes)
            self._say(f"raftctl: reloaded in {self._reactor.seconds() - began:.1f} s; {pids}")
        if problem := failed_migration(answers):
            raise NotServing(problem)

    def _spawn_loaders(self, copy_to: str = "", import_from: str = "") -> list[ServerProcess]:
        loaders = []
        for old in self._processes:
            # The data of a stopped server may lack a script that has changed the tables.
            checks_fit = old.is_running and self._has_leader
            order = {"machine": self._machine, "checks_fit": checks_fit, "import_from": import_from}
            loaders.append(self._new_process(old.server))
            self._spawn(loaders[-1], order | {"copy_to": copy_to if old is self._processes[0] else ""})
        return loaders

    async def _prepare(self, loaders: Sequence[ServerProcess]) -> bool:
        """
        Wait until the new processes have imported the code, and the old servers can be stopped.

        Return False if the files have changed again meanwhile.
        """

        def is_over() -> bool:
            return any(each.refusal or not each.is_running for each in loaders) or bool(self._changes())

        await self._until(lambda: all(each.is_loaded for each in loaders) or is_over())
        self._may_prompt = False
        await self._until(
            lambda: not any(each.is_paused for each in self._processes) or is_over(),
            "the reload waits for the debugger; type c",
        )
        await self._until(
            lambda: not self._outsiders() or is_over(),
            f"the reload waits until you stop the process that has the ports of {self._outsiders()}",
        )
        self._may_prompt = True
        if not is_over():
            return True
        problems = [each.refusal for each in loaders if each.refusal]
        problems += [f"its process {each.how_it_ended} during the import" for each in loaders if not each.is_running]
        self._discard(loaders)
        if problems and not self._changes():
            raise NotServing(problems[0])
        return False

    def _outsiders(self) -> str:
        """Return the names of the servers that the user has started again in another terminal."""
        ended = [each.server for each in self._processes if not each.is_running]
        return ", ".join(server.name for server in ended if why_taken(server.rpc_port))

    async def _switch(self, loaders: Sequence[ServerProcess]) -> list[Answer]:
        """
        Stop the old servers, and let the processes with the new code serve.

        Return their statuses once they serve, or an empty list if another edit interrupts the wait.
        """
        await self._stop_servers()
        self._processes = [*loaders]
        for each in loaders:
            each.begin()
        due = self._reactor.seconds() + PATIENCE_S
        answers = await self._until_serving(lambda: self._reactor.seconds() >= due and bool(self._changes()))
        if answers and self._has_leader:
            self._logs.release(is_serving=True)
        return answers

    async def _stop_servers(self) -> None:
        self._is_switching = True
        if self._has_leader:
            self._logs.release(is_serving=False)
        for each in self._processes:
            each.terminate()
        await self._until(
            lambda: not any(each.is_running for each in self._processes), "waiting for the servers to stop", SLOW_STOP_S
        )

    def _keep(self, new: str) -> None:
        """Keep the directory `new`, a copy of the code that now serves, for a rollback if a later reload fails."""
        self._serving_code, old = self._processes[0].code, os.path.join(self._copies, "old")
        shutil.rmtree(old, ignore_errors=True)
        with contextlib.suppress(OSError):
            os.rename(new, old)

    async def _go_back(self) -> None:
        """Roll a failed reload back: restart the servers from the saved copy of the last working code, if possible."""
        loaders = self._spawn_loaders(import_from=os.path.join(self._copies, "old"))
        try:
            if await self._prepare(loaders) and all(each.code == self._serving_code for each in loaders):
                await self._switch(loaders)
            else:
                self._discard(loaders)
        except NotServing:
            await self._stop_servers()

    def _server_ended(self, process: ServerProcess) -> None:
        if process in self._processes and not self._is_switching:
            super()._server_ended(process)

    async def _leave(self) -> None:
        self._say("raftctl: its servers have ended. The next change of the code starts them again")
