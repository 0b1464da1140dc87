"""Waits for real threads and processes, and explains why a wait has timed out."""

import gc
import inspect
import time
from pathlib import Path

PATIENCE_S = 60.0


def wait_until(condition, what, between=None, *, timeout=PATIENCE_S):
    """Return the first true result of `condition`, or fail with `what`.  `between` replaces the pause between polls."""
    __tracebackhide__ = True
    start = time.monotonic()
    while not (result := condition()):
        waited = time.monotonic() - start
        if waited >= timeout:
            raise timed_out(f"{timeout:g} s", condition, what)
        if between is None:
            time.sleep(min(0.005 + waited / 10, 0.02))
        else:
            between()
    return result


def timed_out(after, condition, what=None, replicas=None):
    """Return the error for a wait that has timed out.

    Args:
        after: the time limit, with its unit.
        condition: the function that was polled.
        what: the awaited event in words, if the caller has given it.
        replicas: a line for each replica; by default for all that this process runs or has started.
    """
    # Imported late, because scripts also import this module under earlier releases.
    from raftplug.testing._descriptions import describe_condition, with_replicas

    awaited = describe_condition(condition)
    if what is not None:
        awaited = f"{what}: {awaited}"
    if (call := _call_from_test()) not in awaited:
        awaited += f" in {call}"
    lines = _running_replicas() if replicas is None else replicas
    return AssertionError(with_replicas(f"timed out after {after} waiting for {awaited}", lines))


def _call_from_test():
    """Return the innermost source line outside this package.  It shows which future a bare `Future.done` belongs to."""
    outside = (each for each in inspect.stack() if Path(each.filename).parent != Path(__file__).parent)
    frame = next(outside, None)
    if frame is None or not frame.code_context:
        return ""
    return f"`{frame.code_context[0].strip()}` ({Path(frame.filename).name}:{frame.lineno})"


def _running_replicas():
    """Describe the replicas of each running `Node` and `NodeProcesses`, which `wait_until` has no reference to."""
    from raftplug import Node
    from raftplug.testing import NodeProcesses
    from raftplug.testing._descriptions import describe_loops

    lines = []
    for each in gc.get_objects():
        try:
            if issubclass(type(each), Node) and not each.join(0):  # `isinstance` would evaluate lazy proxies.
                lines += describe_loops([(each.id, each._loop)])
            elif issubclass(type(each), NodeProcesses):
                lines += _node_processes(each)
        except Exception as error:  # The timeout is the failure to report.
            lines.append(f"a {type(each).__name__} cannot be described: {error!r}")
    return lines


def _node_processes(cluster):
    from raftplug.testing._descriptions import describe_status

    codes = {id: each.process.poll() for id, each in cluster.nodes.items()}
    if None not in codes.values():  # Probably the cluster of an earlier test.
        return []
    exited = [f"{id}: exited with code {code}" for id, code in codes.items() if code is not None]
    return exited + describe_status(cluster.client.status(timeout=3))
