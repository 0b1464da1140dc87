"""Tests for clients in a process that gevent has monkey-patched."""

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
PATCHED_LATE = """
import os, sys, raftplug
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from raftplug.tracing import RaftplugInstrumentor

spans, provider = InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(spans))
RaftplugInstrumentor().instrument(tracer_provider=provider)
early = raftplug.Client(sys.argv[1])
early.info(60)
if sys.argv[2] == "forked" and (child := os.fork()):  # As `gunicorn --preload -k gevent` does.
    sys.exit(os.waitpid(child, 0)[1] != 0)

from gevent import monkey
monkey.patch_all()
import gevent

with early, raftplug.Client(sys.argv[1]) as late:
    calls = [gevent.spawn(client.propose, 1, 60) for client in (early, late) * 5]
    results = {call.get() for call in calls}
print(len(results), sum(span.name == "propose default" for span in spans.get_finished_spans()))
"""
FORKING = """
from gevent import monkey
monkey.patch_all()
import gc, os, sys, gevent, greenlet, raftplug, raftplug_kv

def fork(use):
    running = [each for each in gc.get_objects() if type(each) in (gevent.Greenlet, greenlet.greenlet) and each.parent]
    if not (child := os.fork()):
        use()
        print(bool(running), sum(map(bool, running)), flush=True)
        os._exit(0)
    os.waitpid(child, 0)
    use()

def write():
    flags["a"] = os.getpid()

def follow():
    write()
    while mirror["a"] != os.getpid():
        gevent.sleep(0.01)

with raftplug.Client(sys.argv[1]) as client:
    flags = raftplug_kv.DistributedDict(client, "flags/")
    fork(write)  # While it connects.
    mirror = flags.mirror()
    fork(follow)
    fork(follow)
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


@pytest.mark.server
@pytest.mark.process
@pytest.mark.slow
@pytest.mark.parametrize("process", ["same", "forked"])
def test_clients_work_and_emit_spans_if_gevent_patches_after_the_import(process):
    with EmbeddedServer() as server, ThreeNodes(Sum, url=server.url) as three:
        command = [sys.executable, "-c", PATCHED_LATE, three.url, process]
        assert subprocess.check_output(command, text=True, timeout=60) == "10 10\n"


@pytest.mark.server
@pytest.mark.process
@pytest.mark.slow
def test_parent_greenlets_do_not_keep_running_in_a_forked_child():
    pytest.importorskip("raftplug_kv")
    with EmbeddedServer() as server, ThreeNodes("kv", url=server.url) as three:
        command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING, three.url]
        printed = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, timeout=60)
    assert printed == "True 0\n" * 3
