"""A machine whose commands are as slow, or as large, as a test wants."""

import ctypes
import os
import time

import txraft


class Sleeper(txraft.Machine):
    runs: int = 0
    texts: dict[int, str]

    @txraft.command
    def run(self, seconds: float) -> int:
        """Take four times as long if the server's directory has the file `slow`. Meanwhile, it has `busy`."""
        libc = ctypes.CDLL(None)
        libc.mkdir(b"busy", 0o700)
        time.sleep(seconds if libc.access(b"slow", os.F_OK) else 4 * seconds)
        libc.rmdir(b"busy")
        self.runs += 1
        return self.runs

    @txraft.command
    def put(self, key: int, text: str) -> int:
        self.texts[key] = text
        self.runs += 1
        return self.runs

    @txraft.query
    def count(self) -> int:
        return self.runs
