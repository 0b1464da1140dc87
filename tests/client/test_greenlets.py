"""A client in a process that gevent has patched."""

import os
import subprocess
import sys

import pytest

from raftplug.testing import ThreeNodes
from raftplug.transport.embedded_server import EmbeddedServer
from support.cores import other_core_is_slow
from support.servers import Sum

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import sys, gevent, raftplug

with raftplug.Client(sys.argv[1]) as client:
    calls = [gevent.spawn(lambda: [client.propose(1) for _ in range(20)]) for _ in range(5)]
    print(sorted(result for call in calls for result in call.get()))
"""


@pytest.mark.server
@pytest.mark.process
@other_core_is_slow
@pytest.mark.slow
def test_greenlets_share_a_client(core):
    with EmbeddedServer() as server, ThreeNodes(Sum, url=server.url) as three:
        command, environment = [sys.executable, "-c", PROGRAM, three.url], {**os.environ, "RAFTPLUG_CORE": core.name}
        printed = subprocess.check_output(command, env=environment, text=True, timeout=60)
    assert printed == f"{list(range(1, 101))}\n"
