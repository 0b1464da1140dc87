"""Writes to the groups of a `Deployment` of `Blob` as fast as they accept it, with many writes in flight."""

from collections import deque
from itertools import chain

from raftplug import Client
from raftplug.errors import RaftplugError

TIMEOUT_S = 30
CLIENTS = 4  # A client limits the bytes that it has in transit, so one alone hardly outruns a snapshot.
CHECK_BYTES = 8 << 20


def volume_bytes(snapshot_bytes):
    """Return the disk space that docs/sizing.md asks for, if writes take two commits."""
    return 4 * snapshot_bytes + 100 * 10**6 + (64 << 20)


def write_burst(deployment, total_bytes, value_bytes, in_flight):
    """Write `total_bytes` to each group, all at the same time.  Every write must be acknowledged.

    This is a generator, which yields after every few MB and at the end, so that the caller can check the nodes.
    """
    futures = deque()
    groups = deployment.file["groups"]
    value = bytes(value_bytes)
    clients = [[Client(deployment.url, group) for group in groups] for _ in range(CLIENTS)]
    try:
        for number in range(total_bytes // value_bytes):
            futures += [client.propose_async(value, TIMEOUT_S) for client in clients[number % CLIENTS]]
            while len(futures) >= in_flight * len(groups):
                futures.popleft().result()
            if number % (CHECK_BYTES // value_bytes) == 0:
                yield
        for future in futures:
            future.result()
        yield
    except RaftplugError as error:
        problems = {(id, group): deployment.codes(id, group) for id in deployment.nodes for group in groups}
        raise AssertionError(f"a state that fits must keep accepting writes, but with {problems}: {error}") from None
    finally:
        for client in chain(*clients):
            client.close()
