"""Runs raftplug in a private mount namespace, with a read-only root file system or small disks, as in a container."""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

_UNSHARE = ("unshare", "--map-root-user", "--mount", "sh", "-ec")
_READ_ONLY = """
for directory in / /tmp /var/tmp /usr/tmp /dev/shm; do
    if [ -d $directory ]; then
        mountpoint -q $directory || mount --rbind $directory $directory
        mount -o remount,bind,ro $directory
    fi
done
cd /
unset TMP TEMP
"""


def confined(*writable, small=None, command=(sys.executable, "-m", "raftplug")):
    """Return a command line that runs `command` with only the given directories writable.  Skip the test if it cannot.

    `small` maps more directories to the size in bytes of a new disk that is mounted there.  Other processes reach
    those disks through `inside`.
    """
    probe = [*_UNSHARE, _READ_ONLY]
    if shutil.which("unshare") is None or subprocess.run(probe, capture_output=True).returncode:
        pytest.skip("this user cannot create a mount namespace")
    sources = {path: f"--bind {shlex.quote(str(path))}" for path in writable}
    sources |= {path: f"-t tmpfs -o size={size},mode=700 tmpfs" for path, size in (small or {}).items()}
    script = ""
    for path, source in sources.items():
        path.mkdir(0o700, exist_ok=True)
        script += f"mount {source} {shlex.quote(str(path))}\n"
    return [*_UNSHARE, f'{script}{_READ_ONLY}exec "$@"', "sh", *command]


def inside(pid, path):
    """Return the path through which this process reaches what a confined process sees as `path`."""
    return Path(f"/proc/{pid}/root{path}")
