"""
CPython for Windows under Wine, for test_wine.py. `make wine` sets it up, and runs those tests.

The Python comes from conda-forge, and gets the Windows wheels of the packages in setup.cfg. It imports txraft from this
checkout. It is kept in ~/.cache/txraft/wine, or in $TXRAFT_TEST_WINE. A change of this file or of the packages makes it
anew.
"""

from __future__ import annotations

import configparser
import contextlib
import fcntl
import os
import pathlib
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterator

from tests.support.processes import ROOT

VERSION = "3.13"
CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser()
HOME = pathlib.Path(os.environ.get("TXRAFT_TEST_WINE") or CACHE / "txraft" / "wine").absolute()
PYTHON = HOME / "python"
RECIPE = PYTHON / "recipe.txt"
"""What the Python was made from. It is written last, so an interrupted set-up is repeated."""


def on_drive(path: pathlib.Path) -> str:
    """Return an absolute path as a program under Wine sees it."""
    return str(pathlib.PureWindowsPath(f"Z:{path}"))


def command(*arguments: str | pathlib.Path) -> list[str]:
    """Return the command that runs the Windows Python with these arguments."""
    words = [on_drive(each) if isinstance(each, pathlib.Path) else each for each in arguments]
    return [*_wine("wine"), on_drive(PYTHON / "python.exe"), *words]


def _wine(program: str) -> list[str]:
    settings = {
        "WINEPREFIX": HOME / "prefix",
        "WINEDEBUG": "-all",
        # Otherwise, Wine offers to download .NET and a browser, and adds entries to the user's menus.
        "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe=",
        "PYTHONPATH": on_drive(ROOT),
        "PYTHONPYCACHEPREFIX": on_drive(HOME / "bytecode"),
    }
    return ["env", "-u", "DISPLAY", *(f"{name}={value}" for name, value in settings.items()), program]


def _requirements() -> list[str]:
    config = configparser.ConfigParser()
    config.read(ROOT / "setup.cfg")
    extras = config["options.extras_require"]
    lines = "\n".join([config["options"]["install_requires"], extras["sql"], extras["tls"]]).splitlines()
    # pytest needs colorama on Windows, but pip evaluates such conditions for the system that it runs on.
    return [*filter(None, lines), "pytest", "colorama"]


def _recipe() -> str:
    return "\n".join([*_requirements(), pathlib.Path(__file__).read_text()])


def _is_set_up() -> bool:
    return RECIPE.exists() and RECIPE.read_text() == _recipe()


def why_not_possible() -> str:
    """Return what this host must install; empty if nothing."""
    if not shutil.which("wine") or not shutil.which("wineserver"):
        return "Wine is missing; install it (on Debian: apt-get install wine wine64), and micromamba"
    if not _is_set_up() and not shutil.which("micromamba"):
        return "micromamba is missing; install it, so that it can fetch Python for Windows"
    return ""


def _set_up() -> None:
    shutil.rmtree(PYTHON, ignore_errors=True)
    conda = ["--yes", "--quiet", "--platform=win-64", "--override-channels", "--channel=conda-forge"]
    subprocess.run(["micromamba", "create", *conda, "--prefix", PYTHON, f"python={VERSION}"], check=True)
    wheels = ["--platform=win_amd64", f"--python-version={VERSION}", "--only-binary=:all:", "--no-compile"]
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--target", PYTHON / "Lib" / "site-packages"]
    subprocess.run([*pip, *wheels, *_requirements()], check=True)
    _avoid_what_wine_lacks()
    RECIPE.write_text(_recipe())


def _avoid_what_wine_lacks() -> None:
    """Wine 8 aborts in `CopyFile2` and in WMI, and lacks the DLL from which code in Rust takes random numbers."""
    module = PYTHON / "Lib" / "shutil.py"
    module.write_bytes(module.read_bytes().replace(b'hasattr(_winapi, "CopyFile2")', b"False"))
    (PYTHON / "DLLs" / "_wmi.pyd").unlink()
    (PYTHON / "bcryptprimitives.dll").write_bytes(_forwarding_dll(b"ProcessPrng", b"advapi32.SystemFunction036"))


def _forwarding_dll(name: bytes, target: bytes) -> bytes:
    """Return a 64-bit DLL without code, whose only export forwards to another DLL. This saves a cross compiler."""
    page = 0x1000
    # The second page has the export directory, its three tables with one entry each, and two strings.
    tables = page + 40
    name_at = tables + 10
    exports = struct.pack("<12x7I", name_at, 1, 1, 1, tables, tables + 4, tables + 8)
    exports += struct.pack("<IIH", name_at + len(name) + 1, name_at, 0) + name + b"\0" + target + b"\0"
    headers = [
        struct.pack("<2s58xI4s", b"MZ", 64, b"PE"),
        # For x86-64, one section, the size of the next header, and the flags of a DLL.
        struct.pack("<HH12xHH", 0x8664, 1, 240, 0x2022),
        # PE32+, the base address, alignments, Windows 6, the sizes of the image and the headers, a console program.
        struct.pack("<H22xQIIH6xH6xII4xH38x", 0x20B, 0x1_8000_0000, page, page, 6, 6, 2 * page, page, 3),
        # 16 directories, of which the first is that of the exports.
        struct.pack("<III120x", 16, page, len(exports)),
        # The section's size and place, in memory and in the file. It is readable data.
        struct.pack("<8s4I12xI", b".edata", page, page, page, page, 0x4000_0040),
    ]
    return b"".join(headers).ljust(page, b"\0") + exports.ljust(page, b"\0")


@contextlib.contextmanager
def running() -> Iterator[None]:
    """Set the Python up if necessary, and start Wine. At the end, stop all its processes. Other callers wait."""
    (HOME / "prefix").mkdir(parents=True, exist_ok=True)
    with open(HOME / "lock", "w") as lock, open(HOME / "wine.log", "w") as log:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not _is_set_up():
            _set_up()
        # Wine's services inherit the streams of its first program, and would keep a test's pipes open.
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        try:
            subprocess.run([*_wine("wineserver"), "--persistent=60"], check=False, **streams)
            subprocess.run([*_wine("wine"), "winecfg", "-v", "win10"], check=True, **streams)
            yield
        finally:
            subprocess.run([*_wine("wineserver"), "--kill"], check=False, **streams)
            subprocess.run([*_wine("wineserver"), "--wait"], check=False, **streams)


if __name__ == "__main__":
    if why := why_not_possible():
        sys.exit(why)
    with running():
        subprocess.run(command("-VV"), check=True)
