"""
Fuzzes txraft's own parsers with atheris: `python -m tests.rig.fuzz --seconds 60 [TARGET...]`.

An input fails if its check raises, or if it needs too much CPU time or memory for its length. A fuzzer's inputs are
too short to show a quadratic cost. So the first three bytes of an input may say which part of the rest to repeat.
A failing input is saved, and `--replay FILE TARGET` tries it again.
"""

from __future__ import annotations

import argparse
import importlib.util
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Sequence

LONG_BYTES = 30_000
FREE_S, FREE_BYTES = 0.1, 8 << 20
"""What any input may need, however short."""
MEMORY_PER_BYTE = 200


def expanded(data: bytes) -> bytes:
    """Return the input that the fuzzer's bytes stand for. One of 32 is long."""
    mode, start, length = data[:3].ljust(3, b"\1")
    text = data[3:]
    start %= len(text) or 1
    part = text[start : start + length % 16 + 1]
    if mode % 32 or not part:
        return text
    return text[:start] + part * (LONG_BYTES // len(part)) + text[start:]


def judge(check: Callable[[bytes], None], data: bytes, us_per_byte: float) -> None:
    """:raises AssertionError: `check` needs too much CPU time or memory. It may raise anything else, too."""
    allowed_s = FREE_S + us_per_byte * len(data) / 1e6
    # A first call may import modules, or collect the garbage of others.
    assert any(_cpu_s(check, data) <= allowed_s for _ in range(3)), f"{len(data)} bytes need more than {allowed_s} s"
    # Tracing is slow, so only some short inputs are traced.
    if len(data) >= LONG_BYTES or sum(data) % 16 == 0:
        tracemalloc.start()
        try:
            check(data)
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak <= FREE_BYTES + MEMORY_PER_BYTE * len(data), f"{len(data)} bytes need {peak} bytes of memory"


def _cpu_s(check: Callable[[bytes], None], data: bytes) -> float:
    began = time.process_time()
    check(data)
    return time.process_time() - began


def _fuzz(name: str, seconds: int, seed: int, findings: pathlib.Path) -> None:
    """Fuzz one target in this process. libFuzzer ends the process."""
    import atheris

    # Instrumenting takes long, so import first what parses nothing for the targets.
    importlib.import_module("txraft.node")
    with atheris.instrument_imports(include=["txraft"], enable_loader_override=False):
        from tests.rig.fuzz_targets import TARGETS
    target = TARGETS[name]
    corpus = findings / f"{name}-corpus"
    corpus.mkdir(exist_ok=True)
    for number, text in enumerate(target.seeds):
        for mode in (0, 1):
            (corpus / f"{number}-{mode}").write_bytes(bytes([mode, 1, 0]) + text)
    options = [f"-max_total_time={seconds}", f"-seed={seed}", f"-artifact_prefix={findings}/{name}-"]
    limits = ["-max_len=300", "-timeout=120", "-rss_limit_mb=1024", "-print_final_stats=1"]
    spent_s = {True: 0.0, False: 0.0}

    def try_one(data: bytes) -> None:
        text = expanded(data)
        is_long = len(text) >= LONG_BYTES
        # Long inputs reach no new code, so they get only half of the time.
        if is_long and spent_s[True] > spent_s[False] + 1:
            return
        began = time.process_time()
        # Instrumented code is slower.
        judge(target.check, text, 4 * target.us_per_byte)
        spent_s[is_long] += time.process_time() - began

    atheris.Setup([sys.argv[0], *options, *limits, str(corpus)], try_one)
    atheris.Fuzz()


def _run(name: str, seconds: int, seed: int, findings: pathlib.Path) -> bool:
    """Fuzz one target in another process. Return whether nothing was found."""
    options = ["--child", f"--seconds={seconds}", f"--seed={seed}", f"--findings={findings}", name]
    done = subprocess.run(
        [sys.executable, "-m", "tests.rig.fuzz", *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        check=False,
    )
    count = re.search(r"number_of_executed_units: (\d+)", done.stdout)
    if done.returncode or count is None:
        print(f"{name}: FAILED\n{done.stdout[-3000:]}", flush=True)
        return False
    print(f"{name}: {count[1]} inputs, nothing found", flush=True)
    return True


def main(arguments: Sequence[str]) -> int:
    """Return 0 if nothing was found."""
    parser = argparse.ArgumentParser(prog="python -m tests.rig.fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help="default: all")
    parser.add_argument("--seconds", type=int, default=60, help="for all targets together")
    parser.add_argument("--seed", type=int, default=0, help="default: a random one")
    parser.add_argument("--findings", type=pathlib.Path, help="the directory for inputs; default: a temporary one")
    parser.add_argument("--replay", type=pathlib.Path, metavar="FILE", help="try only this saved input")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.child:
        _fuzz(options.targets[0], options.seconds, options.seed, options.findings)
    from tests.rig.fuzz_targets import TARGETS

    names = options.targets or list(TARGETS)
    if unknown := set(names) - set(TARGETS):
        parser.error(f"unknown target {min(unknown)}; use {', '.join(TARGETS)}")
    if options.replay:
        for name in names:
            judge(TARGETS[name].check, expanded(options.replay.read_bytes()), TARGETS[name].us_per_byte)
        return 0
    if importlib.util.find_spec("atheris") is None:
        parser.error("atheris is not installed: pip install '.[fuzz]'")
    findings = options.findings or pathlib.Path(tempfile.mkdtemp(prefix="txraft-fuzz-"))
    findings.mkdir(parents=True, exist_ok=True)
    failed = [name for name in names if not _run(name, max(options.seconds // len(names), 1), options.seed, findings)]
    if not failed and options.findings is None:
        shutil.rmtree(findings)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
