"""Tests for many clients that watch the same key."""

import contextlib
import subprocess
import sys
from collections import Counter

import pytest

from raftplug import Client
from support.deployment import Deployment
from support.servers import valkey_server as valkey_server
from support.waiting import PATIENCE_S


def test_watchers_started_together_spread_their_repeated_requests_over_time(tmp_path):
    def note(source, target, frame):
        if str(source).startswith("~") and b"watched" in frame:
            requests[int(site.clock.monotonic() * 4)] += 1

    requests = Counter()  # The number of requests in each quarter of a second.
    with Deployment(tmp_path, {"a": "kv"}, peers=["n1"]) as site, contextlib.ExitStack() as stack:
        site.start("n1").sleep(2)
        for _ in range(40):
            stack.enter_context(Client(site.url, "a")).wait_async(
                {"op": "watch", "key": b"watched", "cursor": [2]}, None
            )
        site.sleep(0.5)
        site.hub.drop = note
        site.sleep(12)
    assert requests.total() == 3 * 40
    assert max(requests.values()) <= 10


PROGRAM = """
import os, sys
from raftplug import Client, Node
from raftplug_kv import KV

def reach_all(key):
    watches = [each.watch(key) for each in stores]
    stores[0].put(key, b"new")
    print(sum(next(each).kv.value == b"new" for each in watches), flush=True)

Node("n1", groups={"a": "kv"}, url=sys.argv[1], data_dir=sys.argv[2], peers=["n1"], bootstrap=True).start()
stores = [KV(Client(sys.argv[1], "a"), 60) for _ in range(40)]
reach_all(b"before")
answers = [each._client.read_async({"op": "status"}) for each in stores]
if os.fork():
    os.wait()
reach_all(b"%d" % os.getpid())
"""


@pytest.mark.slow
@pytest.mark.process
def test_watches_of_many_clients_work_across_a_fork_and_the_process_exits(valkey_server, tmp_path):
    words = [sys.executable, "-c", PROGRAM, valkey_server.url, tmp_path]
    done = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_S)
    assert (done.returncode, done.stdout.split()) == (0, ["40"] * 3), done.stderr
