"""Runs a program for another platform as a client of two clusters on this host, one over Redis and one over TCP.

python tests/platforms/beside_linux.py COMMAND...

The program gets the two URLs as its last arguments.  Each cluster has a group for each plugin's state machine.
"""

import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from raftplug.testing import NodeProcesses
from support.ports import free_ports

GROUPS = [f"--group={name}={name}" for name in ("primitives", "queue", "sqlite")]


def main(command):
    options = {"group": "kv", "options": lambda id: GROUPS}
    with (
        NodeProcesses("kv", **options) as redis,
        NodeProcesses("kv", ["n1"], url=f"tcp://127.0.0.1:{free_ports(1)[0]}", **options) as tcp,
    ):
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}  # For Wine.
        with subprocess.Popen([*command, redis.url, tcp.url], **streams) as program:
            for line in program.stdout:
                print(line.decode(errors="replace").rstrip(), flush=True)
        return program.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
