"""
`raftctl dev --reload`: deploy the code after each save.

A reload is an ordinary deployment that restarts all servers together, so it preserves the data in the same way. New
processes first load and check the code (`txraft.dev.server`). Only then do the old servers take their snapshots and
stop. If the new code fails later, when it reads the state, a copy of the old files is deployed again.

If a deployment would refuse the class, one of the new processes first converts the data of the stopped servers
(`txraft.dev.carry_over`). The user has to confirm any loss of data.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Sequence
from typing import Any

from txraft.admin.client.asking import Answer
from txraft.dev.channel import Carried, Step, write_files
from txraft.dev.cluster import (
    SLOW_STOP_S,
    DevCluster,
    NotServing,
    ServerProcess,
    afresh_advice,
    failed_migration,
    why_taken,
)
from txraft.dev.watching import Digests, stamps_of
from txraft.errors import TxraftError
from txraft.util.development import COPIES_DIR

PATIENCE_S = 5.0
"""
How long the servers' startup is protected from being interrupted by another file save, since stopping midway may force
a log replay.
"""


class _Declined(NotServing):
    """The new class would drop data, and the user hasn't agreed."""


class ReloadingCluster(DevCluster):
    """
    A development cluster that restarts its servers whenever the state machine's files change.

    After its first successful start, it survives errors in the code, and runs until Ctrl-C.
    """

    def __init__(self, machine: str, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._machine = machine
        self._digests = Digests()
        # The processes of the last reload attempt. Each records the files that it has read.
        self._loaders: list[ServerProcess] = []
        # The files that earlier attempts read, with their hashes at the start of the last attempt, which may fail
        # before it reads them.
        self._earlier: dict[str, str] = {}
        self._serving_code = ""
        copies = os.path.abspath(os.path.join(self._directory, COPIES_DIR))
        self._old_copy, self._new_copy = os.path.join(copies, "old"), os.path.join(copies, "new")
        self._began = 0.0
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
                self._report(error)
            self._is_switching = False
            # After a failure, even saving an unchanged file triggers a reload, since the fix may have been an SQL
            # script or a `pip install`.
            while not (self._changes() or (saved and stamps_of(saved) != saved)):
                await self._pause()
            names = [os.path.relpath(path) for path in await self._settled()]
            self._say(f"raftctl: reloading{' for ' * bool(names)}{', '.join(names[:3])}{', ...' * (len(names) > 3)}")

    @property
    def _is_serving(self) -> bool:
        return any(each.is_running for each in self._processes)

    def _report(self, error: NotServing) -> None:
        is_declined = isinstance(error, _Declined)
        self._say(f"raftctl: {error}" if is_declined else f"raftctl: the new code can't serve:\n{error}")
        state = "the old code is still serving" if self._is_serving else "no server is running"
        self._say(f"raftctl: {state}" + ". Correct the code, and save it" * (not is_declined))
        if not self._is_serving:
            self._say("raftctl: if a server advises `--set`, press Ctrl-C, and add that option to `raftctl dev`")
        if not is_declined and (not self._is_serving or _requirement_of(self._loaders)):
            self._say(f"raftctl: or, after Ctrl-C, {afresh_advice(self._directory)}")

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
        """
        Wait until the watched files stop changing, as an editor or git finishes writing, and return the changed paths.
        """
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
        self._began = self._reactor.seconds()
        shutil.rmtree(self._new_copy, ignore_errors=True)
        self._earlier = {path: self._digests.of(path) for path in self._watched()}
        self._loaders = self._spawn_loaders(copy_to=self._new_copy)
        old = self._processes
        try:
            if not await self._prepare(self._loaders):
                return
            self._earlier = {}
            answers = await self._switch(self._loaders) if await self._make_data_fit() else []
        except NotServing:
            # Code that has hung or failed at an entry would do so again.
            if self._serving_code and not self._is_serving and not all(each.has_failed for each in old):
                await self._roll_back()
            raise
        finally:
            self._discard(self._loaders)
        if not answers:
            return
        self._keep_copy()
        if not self._has_leader:
            self._show_table(answers)
        elif not failed_migration(answers):
            pids = ", ".join(f"{each.server.name} has pid {each.transport.pid}" for each in self._processes)
            self._say(f"raftctl: reloaded in {self._reactor.seconds() - self._began:.1f} s; {pids}")
        if problem := failed_migration(answers):
            raise NotServing(problem)

    def _spawn_loaders(self, copy_to: str = "", import_from: str = "") -> list[ServerProcess]:
        loaders, configs = [], [os.path.abspath(each.server.config_path) for each in self._processes]
        common = {"machine": self._machine, "import_from": import_from, "configs": configs}
        common["last_copy"] = self._new_copy if import_from else self._old_copy
        for old in self._processes:
            # The data of a stopped server may lack a script that has changed the tables.
            order = common | {"checks_fit": old.is_running or not self._is_serving}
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
            lambda: not self._externally_running() or is_over(),
            f"the reload waits until you stop the process that is using the ports of {self._externally_running()}",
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

    def _externally_running(self) -> str:
        """
        Return the names of our exited servers whose RPC port is in use, as when the user has restarted them elsewhere.
        """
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
        try:
            answers = await self._until_serving(lambda: self._reactor.seconds() >= due and bool(self._changes()))
        except NotServing:
            await self._stop_servers()
            raise
        if answers and self._has_leader:
            self._logs.release(is_serving=True)
        return answers

    async def _stop_servers(self) -> None:
        self._is_switching = True
        if self._has_leader:
            self._logs.release(is_serving=False)
        for each in self._processes:
            each.terminate()
        await self._until(lambda: not self._is_serving, "waiting for the servers to stop", SLOW_STOP_S)

    # -- a class that doesn't fit the data

    async def _make_data_fit(self) -> bool:
        """
        Convert the data if a deployment would refuse the class. Return False if the files change again in the meantime.

        :raises NotServing: the user wants to keep data that the class would drop, or the data can't be converted.
        """
        if not (need := _requirement_of(self._loaders)):
            return True
        self._say(f"raftctl: in production, this edit needs {need}")
        carried = await self._dry_run()
        # Clients may write until the servers stop. So there may be further losses, and a second question.
        while not carried.last_index:
            if carried.losses and not self._is_serving:
                await self._roll_back()
            if self._changes() or (carried.losses and not await self._may_drop(carried.losses)):
                return False
            await self._stop_servers()
            carried = await self._order(self._loaders[0], Step.CARRY_OVER, *carried.losses)
        if carried.losses:
            backup = os.path.relpath(carried.backup)
            if self._serving_code:
                with contextlib.suppress(OSError):
                    shutil.copytree(self._old_copy, f"{backup.removesuffix('.backup')}.code", dirs_exist_ok=True)
            self._say(f"raftctl: {backup} has the old data; see docs/debugging.md#get-dropped-data-back")
        return True

    async def _dry_run(self) -> Carried:
        """
        Find out what data the new class would drop, while the old code still serves. Report no losses if that fails.
        """
        for server in [each.server for each in self._processes if each.is_running][:1]:
            with contextlib.suppress(TxraftError):
                await self._asker.ask(f"127.0.0.1:{server.http_port}", "POST", "/v1/snapshot", {}, PATIENCE_S)
                return await self._order(self._loaders[0], Step.DRY_RUN)
        return Carried({})

    async def _order(self, loader: ServerProcess, *step: object) -> Carried:
        loader.carried = None
        loader.answer(step)
        await self._until(lambda: loader.carried or not loader.is_running, "converting the data", PATIENCE_S)
        if loader.carried is None:
            raise NotServing(f"the data can't be converted: {loader.refusal or f'the process {loader.how_it_ended}'}")
        for note in loader.carried.notes:
            self._say(f"raftctl: {note}")
        return loader.carried

    async def _may_drop(self, losses: dict[str, str]) -> bool:
        """
        Ask the user to confirm the loss of data. Return True if they agree, or False if the files change first.

        :raises NotServing: the user declines, or there is no terminal to ask on.
        """
        self._is_switching = False
        self._say("\n    ".join(["raftctl: this edit would drop data:", *(f"{k}: {v}" for k, v in losses.items())]))
        terminal, lines = self._terminal, list[str]()
        if terminal is None or not terminal.has_input:
            raise _Declined("the data was kept. To drop it, run `raftctl dev` in a terminal")
        while not (lines or self._changes()):
            # A breakpoint may take over the terminal in the meantime; then ask again afterwards.
            if not (terminal.waits_for(lines.append) or any(each.is_paused for each in self._processes)):
                terminal.ask("raftctl: drop it, and keep a backup? [y/N] ", lines.append)
            await self._pause()
        if self._changes():
            return False
        if lines[0].strip().lower() not in ("y", "yes"):
            raise _Declined("the data was kept. Undo the edit, or write a migration. Save again to be asked again")
        self._began = self._reactor.seconds()
        return True

    # -- the old code

    def _keep_copy(self) -> None:
        """Keep the copy of the code that now serves, for a rollback if a later reload fails."""
        self._serving_code = self._processes[0].code
        shutil.rmtree(self._old_copy, ignore_errors=True)
        with contextlib.suppress(OSError):
            os.rename(self._new_copy, self._old_copy)

    def _copy_active_code(self) -> None:
        """
        Create the rollback copy from the source archive in the data directory, since the last run may not have used
        --reload. This is only needed for a typed class, whose data has turned out not to fit.
        """
        from txraft.typed.admin.active_code import find_active_code

        shutil.rmtree(self._old_copy, ignore_errors=True)
        with contextlib.suppress(ValueError, OSError, TxraftError):
            active = find_active_code(self._machine, self._processes[0].server.config_path)
            files = {path: active.contents[name] for name, path in active.manifest.files.items()}
            data_files = {each.name: each.data for each in active.unpack()[1].files}
            # An archive doesn't record file modes, so treat every data file as a secret.
            write_files(self._old_copy, files | data_files, secrets=data_files)

    async def _roll_back(self) -> None:
        """Start the servers from the copy of the last working code, if possible."""
        if not self._serving_code:
            self._copy_active_code()
        loaders = self._spawn_loaders(import_from=self._old_copy)
        with contextlib.suppress(NotServing):
            if await self._prepare(loaders) and await self._undo_carry_over(loaders):
                self._serving_code = loaders[0].code
                if (answers := await self._switch(loaders)) and not self._has_leader:
                    self._show_table(answers)
        self._discard(loaders)

    async def _undo_carry_over(self, loaders: Sequence[ServerProcess]) -> bool:
        """
        Undo the data conversion, if any, that was done for an edited class that then failed. Return whether the new
        processes in `loaders` have loaded the old code, and that code is compatible with the data.
        """
        if not self._serving_code:
            return not _requirement_of(loaders)
        if any(each.code != self._serving_code for each in loaders):
            return False
        carried = self._loaders[0].carried or Carried({})
        if not (carried.last_index or _requirement_of(loaders)):
            return True
        return bool((await self._order(loaders[0], Step.UNDO, *carried)).last_index)

    def _server_ended(self, process: ServerProcess) -> None:
        if process in self._processes and not self._is_switching:
            super()._server_ended(process)

    async def _leave(self) -> None:
        self._say("raftctl: the servers have exited. The next code change starts them again")


def _requirement_of(loaders: Sequence[ServerProcess]) -> str:
    return next((each.need for each in loaders if each.need), "")
