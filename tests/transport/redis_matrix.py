"""Runs the transport conformance checks and a failover under load, for each Redis topology and kind of access."""

import argparse
import contextlib
import itertools
import logging
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from raftplug.testing.kits import transport
from raftplug.transport.redis import reads
from raftplug.transport.servers import transport_url
from support import shapes
from support.failovers import IDS, counting, node_on

OLD_NODE = """
import sys, raftplug
class Sum(raftplug.StateMachine):
    value = 0
    def apply_transition(self, transition):
        self.value += transition
        return self.value
options = {"peers": ["n1", "n2", "n3"], "data_dir": sys.argv[1], "redis": sys.argv[2:], "bootstrap": True}
with raftplug.Node("n3", state_machine=Sum(), **options):
    print("started", flush=True)
    sys.stdin.read()
"""
KINDS = ([shapes.Single], [shapes.Single] * 2, [shapes.Sentinel], [shapes.Cluster])


def check(kinds, access, directory, binary, old_python):
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(kind(directory / str(at), access, binary)) for at, kind in enumerate(kinds)]
        urls = [each.url for each in servers]
        if old_python:
            command = [old_python, "-c", OLD_NODE, directory / "n3", *urls]
            old = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert old.stdout.readline()
        nodes = [stack.enter_context(node_on(urls, directory, id)) for id in (IDS[:2] if old_python else IDS)]
        with counting(urls) as progress:
            servers[0].failover()
            progress()
            nodes[0].stop()  # So that n3 is needed.
    with contextlib.ExitStack() as stack:
        servers = [kind(directory / f"kit{at}", access, binary) for at, kind in enumerate(kinds)]
        for each in servers:
            each.acl = each.acl.replace("raftplug:*", "kit-*")
        for each in transport.checks(transport_url([stack.enter_context(each).url for each in servers], None, None)):
            each()


def passes(kinds, access, given):
    name = f"{len(kinds)} {kinds[0].__name__} {access}"
    with tempfile.TemporaryDirectory() as directory:
        try:
            check(kinds, access, Path(directory), given.binary, given.old_python)
        except Exception:
            print(name, "FAILED", traceback.format_exc(), flush=True)
            return False
    print(name, "ok", flush=True)
    return True


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", nargs="?", default=shapes.BINARY)
    parser.add_argument("--access", choices=shapes.ACCESS, action="append")
    parser.add_argument("--distant", action="store_true", help="queue reads, as on a distant server")
    parser.add_argument("--old-python", help="an interpreter with an earlier release, which runs one node")
    given = parser.parse_args()
    if given.distant:
        reads.DISTANT_S = 1e-9
    logging.getLogger("raftplug").setLevel(logging.ERROR)
    sys.exit([passes(*cell, given) for cell in itertools.product(KINDS, given.access or shapes.ACCESS)].count(False))
