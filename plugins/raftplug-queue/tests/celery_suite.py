"""Celery's integration tests with this broker and backend: `python celery_suite.py CHECKOUT [PYTEST OPTIONS]`.

CHECKOUT is Celery's sdist or repository, of the installed version.  The tests need pydantic and cryptography.  Many
are skipped unless the backend's URL begins with "redis", so it gets such a name here.  With PEER=1, they run with
Celery's own Redis broker and backend instead, for comparison.
"""

import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import redis

# The other files configure their own brokers and backends.  Each release has only some of these.
FILES = ("canvas", "group_chains", "tasks", "inspect", "security", "dedup_chain_dispatch")
EXCLUDED = {
    "test_group_results_in_chain": "is marked as timing out, and passes here",
    "test_nested_chain_group_lone": "is marked as timing out, and passes here",
    "test_nested_group_chord_body_chain": "expects a timeout that this backend does not have",
    "test_chord_header_id_duplicated": "publishes a property that is not JSON; with the Redis broker it is skipped",
    "test_chord_on_error": "reads the Redis backend's own keys",
    "cancels_subscription": "reads the Redis backend's own channels",
    "test_error_propagates_from_chord and not chord2": "Celery's issue 6437; it is an expected failure with Redis",
    "test_revoked_by_headers_complex_canvas": "sleeps for longer than its own timeout, also with the Redis broker",
    "test_trace_log_arguments": "gives the worker's log 10 ms to arrive, and fails with the Redis broker too",
    "test_replaced_task_nesting_level_0": "resets its flag after `delay()`, by which time the worker may have set it",
}


def pytest_configure():
    import raftplug_queue.celery  # noqa: F401
    from celery.app.backends import BACKEND_ALIASES

    BACKEND_ALIASES["redisraftplug"] = "raftplug_queue.celery.backend:Backend"
    # The tests block for longer than redis-py 8 waits, and those of Celery 5.3 ignore REDIS_PORT.
    redis.StrictRedis = partial(redis.Redis, port=int(os.environ["REDIS_PORT"]), socket_timeout=None)


if __name__ == "__main__":
    from queue_cluster import Processes

    from raftplug.transport.embedded_server import EmbeddedServer

    with tempfile.TemporaryDirectory() as directory, EmbeddedServer(real=True) as server, Processes(directory) as nodes:
        nodes.cluster(server.url)
        environment = {
            "TEST_BROKER": f"raftplug+{server.url}",
            "TEST_BACKEND": f"redisraftplug+{server.url}",
            "REDIS_HOST": "127.0.0.1",  # The tasks record their runs there.
            "REDIS_PORT": str(server.port),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")])),
        }
        if os.environ.get("PEER"):
            environment |= {"TEST_BROKER": server.url, "TEST_BACKEND": server.url}
        chosen = ["-k", f"not ({' or '.join(f'({each})' for each in EXCLUDED)})"]
        options = [
            "-q",
            "--tb=short",
            "-p",
            "celery_suite",
            "-p",
            "celery.contrib.pytest",
            "-o",
            "addopts=",
            "-W",
            "ignore",
            *chosen,
            *sys.argv[2:],
        ]
        files = [f"t/integration/test_{each}.py" for each in FILES]
        command = [sys.executable, "-m", "pytest", *options, *(f for f in files if Path(sys.argv[1], f).exists())]
        sys.exit(subprocess.call(command, cwd=sys.argv[1], env=os.environ | environment))
