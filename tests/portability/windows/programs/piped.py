"""
Runs `raftctl` with pipes that Windows has made, and passes its output and its exit status on.

The first argument is a key of `streams`. The others are for `raftctl`.
"""

import os
import subprocess
import sys

reading, closed = os.pipe()
os.close(reading)
streams = {
    "one pipe": (subprocess.PIPE, subprocess.STDOUT),
    "two pipes": (subprocess.PIPE, subprocess.PIPE),
    "closed pipe": (closed, subprocess.PIPE),
}
stdout, stderr = streams[sys.argv[1]]
done = subprocess.run([sys.executable, "-m", "txraft.admin.cli.raftctl", *sys.argv[2:]], stdout=stdout, stderr=stderr)
sys.stdout.buffer.write(done.stdout or b"")
sys.stderr.buffer.write(done.stderr or b"")
sys.exit(done.returncode)
