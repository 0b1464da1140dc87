"""`raftplug dev` on free ports, for tests that run quick starts."""

import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

from support.environment import BUFFERED
from support.shells import BASH, pasted

COMMAND = [sys.executable, "-m", "raftplug", "dev", "--port", "0", "--http-port", "0"]


class Dev:
    """A running `raftplug dev`: the fields that --json printed, its process, and a client's environment variables."""

    def __init__(self, process, summary, env):
        self.process = process
        self.redis, self.data = summary["redis"], Path(summary["data"])
        self.nodes, self.groups, self.services = summary["nodes"], summary["groups"], summary["services"]
        self.http = self.nodes["n1"]["http"]
        path = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
        self.env = {**env, "RAFTPLUG_REDIS": self.redis, "PATH": path}

    def localized(self, text):
        """Return `text` with this cluster's ports in place of the default ones."""
        urls = dict(enumerate([self.redis, *(node["http"] for node in self.nodes.values())], 7379))
        return re.sub(r"(?<=:)73(79|8\d)\b", lambda port: urls[int(port[0])].rpartition(":")[2], text)

    def shell(self, text, cwd=None, shell=BASH):
        """Run the lines of a quick start, except `pip install` and `raftplug dev`, and return their output."""
        script = re.sub(r"(?m)^(pip install|raftplug dev)\b.*$", "", self.localized(text))
        done = pasted(script, shell, cwd=cwd, env=self.env)
        assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout


@contextlib.contextmanager
def dev(*arguments, env=None, cwd=None):
    """Run `raftplug dev` until the end of the block; `env` adds to the environment."""
    env = {**os.environ, **BUFFERED, **(env or {})}
    with subprocess.Popen(
        [*COMMAND, "--json", *map(str, arguments)], stdout=subprocess.PIPE, env=env, cwd=cwd
    ) as process:
        try:
            line = process.stdout.readline()
            assert line, f"raftplug dev exited with code {process.wait()}"
            yield Dev(process, json.loads(line), env)
        finally:
            process.terminate()
