"""The production setup of the manual: its configuration file, a Redis user with its ACL, and an encrypting key.

Tests of documented procedures use all three together, because a procedure can work with each and fail with all.
"""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest

from raftplug import Client
from raftplug.testing import Process
from support import shapes
from support.keys import CLUSTER_KEY
from support.manual import section
from support.processes import PATIENCE_S, PEERS, invoke, succeeded

# A node replaces its shell, so that signals reach it.
_COMMAND = f"""raftplug() {{
    [ "$1" != node ] || exec {shlex.quote(sys.executable)} -m raftplug "$@"
    {shlex.quote(sys.executable)} -m raftplug "$@"
}}
"""


def restricted_redis(directory):
    """Return a context manager for a Redis whose `url` has only the permissions that docs/redis.md lists."""
    return shapes.Single(directory / "redis", access="acl")


def write_connection(directory, url):
    """Write a configuration file with only a URL and the cluster key.  Returns the variable that names the file."""
    (directory / "cluster.key").write_text(CLUSTER_KEY)
    (directory / "raftplug.toml").write_text(f'[raftplug]\nredis = "{url}"\nkey_file = "cluster.key"\n')
    return {"RAFTPLUG_CONFIG": str(directory / "raftplug.toml")}


@pytest.fixture
def server(tmp_path):
    with restricted_redis(tmp_path) as server:
        yield server


def write_configuration(root, url):
    """Write the manual's configuration file and Redis URL to `root`, for hosts that share that folder and one address.

    Each node's data directory is named after its id, and no node serves HTTP.
    """
    text = section("operations.md", "First start").split("```toml\n")[1].split("```")[0]
    text = re.sub(r"(?m)^serve = .*\n", "", localized(text, root, "${id}"))
    (root / "raftplug.toml").write_text(text)
    (root / "redis.url").write_text(url)


def localized(text, root, host):
    """Replace the manual's paths with those of `host` under `root`."""
    text = text.replace("/var/lib/raftplug/data", f"{root}/{host}")
    return re.sub("/var/lib/raftplug|/etc/raftplug", str(root), text)


class Production(contextlib.ExitStack):
    """Nodes on the configuration file of docs/operations.md, and an operator's shell.  All hosts share `root`."""

    def __init__(self, root):
        super().__init__()
        self.root = root
        self.file = root / "raftplug.toml"
        self.config = {"RAFTPLUG_CONFIG": str(self.file)}
        self.nodes = {}

    def __enter__(self):
        self.url = self.enter_context(restricted_redis(self.root)).url
        write_configuration(self.root, self.url)
        (self.root / "cluster.key").write_text(CLUSTER_KEY)
        return self

    def connect(self, group="default", **options):
        return Client(self.url, group, **{"key": CLUSTER_KEY, **options})

    def run(self, *words):
        """Run a command in this process, and return its output."""
        return succeeded(invoke(*words, **self.config)).stdout

    def paste(self, script, host="n1"):
        """Run lines of the manual on a host, until their first error."""
        command = ["bash", "-ec", _COMMAND + localized(script, self.root, host)]
        options = {"cwd": self.root, "env": os.environ | self.config, "timeout": 4 * PATIENCE_S}
        return subprocess.run(command, capture_output=True, text=True, **options)

    def launch(self, id, script):
        """Run lines of the manual that end by starting the node `id`."""
        script = f"cd {shlex.quote(str(self.root))}\n{_COMMAND}{localized(script, self.root, id)}"
        self.nodes[id] = node = Process(self.root / "logs", program=["bash", "-ec", script], **self.config)
        self.callback(node.end)
        return node

    def start(self, *ids, options=""):
        for id in ids or PEERS:
            self.launch(id, f"raftplug node --id {id} {options}")

    def stop(self, *ids):
        """Shut nodes down gracefully, by default all of them."""
        for id in ids or list(self.nodes):
            node = self.nodes.pop(id)
            node.wait_for_line(": node of ")
            assert node.end(signal.SIGTERM) == 0, node.stderr()
