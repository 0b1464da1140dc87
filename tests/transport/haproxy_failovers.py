"""Runs three nodes under load behind HAProxy, through three planned Redis failovers and a broken replication link.

No call may fail or run twice, and no process is restarted.  It needs `haproxy` and Redis 6.2 or later.
"""

import contextlib
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from raftplug import Client
from support.failovers import IDS, counting, node_on
from support.shapes import BehindHAProxy
from support.waiting import wait_until

CHECKS_S = 4  # HAProxy needs three checks to take a server out.  Until then, it uses both.


def main(directory):
    with BehindHAProxy(directory / "redis") as shape, contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(node_on(shape.url, directory, id)) for id in IDS]
        with counting(shape.url) as progress:
            for number in (1, 2, 3):
                shape.failover()
                time.sleep(CHECKS_S)
                progress()
                print(f"failover {number}: all clients have continued", flush=True)
            shape.break_replication()
            progress()
            print("broken replication: all clients have continued", flush=True)
        with Client(shape.url) as client:
            total = client.propose(0)
        for node in nodes:
            wait_until(lambda node=node: node.read(None, consistency="stale") == total, f"{node.id} has every write")
    print(f"passed: {total:,} writes, each applied once on every node")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(Path(scratch))
