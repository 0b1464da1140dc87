"""Sends the same random requests to etcd and to the "kv" state machine, and compares the responses.

    python plugins/raftplug-http/tests/etcd_oracle.py

The responses must be equal, except for cluster ids, member ids, terms and times.  Starts the `etcd` on the PATH.
Every fourth seed sends its requests through a follower's gateway, and reads each write back with `serializable`.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import itertools
import json
import random
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Any

import click
from raftplug_http import etcd_json
from raftplug_kv.errors import KVError
from raftplug_kv.machine.machine import QUERIES, Machine

from raftplug import ApplyContext

sys.path.append(str(Path(__file__).parents[3] / "tests"))
from support.ports import free_ports

KEYS = [b"a", b"b", b"ba", b"bb", b"c", b"\xff", b"\xff\xff"]
ENDS = [*KEYS, b"\0"]
EVERYTHING = {"key": b"\0", "range_end": b"\0"}
WATCHED = 100
"""Watch events are compared too, once per this many requests."""
WRITES = ("put", "delete_range", "txn", "lease_revoke")
ROUTES = {
    "range": "/v3/kv/range",
    "put": "/v3/kv/put",
    "delete_range": "/v3/kv/deleterange",
    "txn": "/v3/kv/txn",
    "compact": "/v3/kv/compaction",
    "lease_grant": "/v3/lease/grant",
    "lease_revoke": "/v3/lease/revoke",
    "lease": "/v3/lease/timetolive",
    "leases": "/v3/lease/leases",
}


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


class Draw:
    """Generates random JSON requests, some of them invalid."""

    def __init__(self, generator: random.Random) -> None:
        self.random = generator
        self.revision = 1

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def key(self) -> str:
        return b64(self.random.choice(KEYS) if not self.chance(0.01) else b"")

    def interval(self) -> dict[str, Any]:
        return {"key": self.key(), **({"range_end": b64(self.random.choice(ENDS))} if self.chance(0.5) else {})}

    def lease(self) -> Any:
        number = self.random.choice([0, 0, 0, 0, 11, 12, 13])
        return str(number) if self.chance(0.5) else number

    def past(self) -> Any:
        return str(self.revision - self.random.randrange(-1, 12)) if self.chance(0.3) else 0

    def range(self) -> dict[str, Any]:
        request: dict[str, Any] = self.interval()
        if self.chance(0.5):
            request["limit"] = self.random.randrange(-1, 5)
        request["revision"] = self.past()
        if self.chance(0.4):
            request["sort_order"] = self.random.choice(["NONE", "ASCEND", "DESCEND", 0, 1, 2])
            request["sort_target"] = self.random.choice(
                ["KEY", "CREATE", "MOD", 0, 2, 3]
            )  # No two keys tie on these targets.
        for name in ("keys_only", "count_only"):
            if self.chance(0.1):
                request[name] = True
        for name in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            if self.chance(0.05):
                request[name] = str(max(0, self.revision - self.random.randrange(12)))
        return request

    def put(self) -> dict[str, Any]:
        request: dict[str, Any] = {"key": self.key(), "lease": self.lease()}
        if not self.chance(0.1):
            request["value"] = b64(self.random.randbytes(self.random.randrange(3)))
        for name, probability in (("prev_kv", 0.5), ("ignore_value", 0.05), ("ignore_lease", 0.05)):
            if self.chance(probability):
                request[name] = True
        return request

    def delete_range(self) -> dict[str, Any]:
        return {**self.interval(), "prev_kv": self.chance(0.5)}

    def compare(self) -> dict[str, Any]:
        target = self.random.choice(["VERSION", "CREATE", "MOD", "VALUE", "LEASE"])
        value: Any = self.random.randrange(max(1, self.revision - 9), self.revision + 2)
        value = {
            "VERSION": lambda: self.random.randrange(4),
            "VALUE": lambda: b64(self.random.randbytes(self.random.randrange(3))),
            "LEASE": lambda: self.random.choice([0, 11]),
        }.get(target, lambda: str(value))()
        name = {"CREATE": "create_revision", "MOD": "mod_revision"}.get(target, target.lower())
        result = self.random.choice(["EQUAL", "GREATER", "LESS", "NOT_EQUAL"])
        return {**self.interval(), "target": target, "result": result, name: value}

    def operation(self, depth: int) -> dict[str, Any]:
        op = self.random.choice(["range", "put", "put", "delete_range", *(["txn"] if depth < 2 else [])])
        request = self.txn(depth + 1) if op == "txn" else getattr(self, op)()
        if op == "delete_range" and request.get("range_end") == b64(b"\0"):
            del request["range_end"]  # etcd misses an overlap of such a range with a put in the same txn.
        return {f"request_{op}": request}

    def txn(self, depth: int = 0) -> dict[str, Any]:
        return {
            "compare": [self.compare() for _ in range(self.random.randrange(3))],
            "success": [self.operation(depth) for _ in range(self.random.randrange(4))],
            "failure": [self.operation(depth) for _ in range(self.random.randrange(3))],
        }

    def compact(self) -> dict[str, Any]:
        # Without "physical", etcd compacts in the background, concurrently with the next requests.
        return {"revision": str(self.revision - self.random.randrange(-1, 20)), "physical": True}

    def lease_grant(self) -> dict[str, Any]:
        return {"ID": self.random.choice([11, 12, 13]), "TTL": self.random.choice([10_000, "20000", 9_000_000_001])}

    def lease_revoke(self) -> dict[str, Any]:
        return {"ID": self.random.choice([11, 12, 13])}

    def read_back(self) -> dict[str, Any]:
        """A serializable range for the latest write.  It avoids old revisions, since a compaction may lag."""
        keys = {name: b64(value) for name, value in EVERYTHING.items()} if self.chance(0.5) else {"key": self.key()}
        return {**keys, "serializable": True, "revision": self.random.choice([0, self.revision])}

    def leases(self) -> dict[str, Any]:
        return {}

    def lease_ttl(self) -> dict[str, Any]:
        return {**self.lease_revoke(), "keys": self.chance(0.5)}

    def request(self) -> tuple[str, dict[str, Any]]:
        weights = {"range": 30, "put": 30, "delete_range": 8, "txn": 30, "compact": 1, "lease_grant": 2}
        weights |= {"lease_revoke": 1, "lease": 1, "leases": 1}
        (op,) = self.random.choices(list(weights), list(weights.values()))
        request = self.lease_ttl() if op == "lease" else getattr(self, op)()
        return op, in_camel_case(request) if self.chance(0.3) else request


def in_camel_case(request: Any) -> Any:
    """Return the request with camel-case field names: rangeEnd for range_end."""
    if type(request) is list:
        return [in_camel_case(each) for each in request]
    if type(request) is not dict:
        return request
    return {re.sub("_(.)", lambda at: at[1].upper(), name): in_camel_case(each) for name, each in request.items()}


class Ours:
    """Drives the state machine directly, without a Raft group."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.at = ApplyContext()

    def ask(self, op: str, request: dict[str, Any]) -> Any:
        self.at.index += 1
        try:
            found = etcd_json.read(op, request)
            answer = self.machine.query(found) if op in QUERIES else self.machine.apply_at(found, self.at)
        except KVError as error:
            return {"error": str(error), "message": str(error), "code": error.code}
        self.at.take_touched()
        return etcd_json.write(op, answer, {})

    def events(self) -> tuple[int, list[Any]]:
        """The first revision after the last compaction, and all events since."""
        first = max(1, self.machine.query({"op": "status"})["compacted"] + 1)
        cursor, events, answer = first, [], {"events": [None]}
        while answer["events"]:
            cursor, answer = self.machine.query({"op": "watch", **EVERYTHING, "cursor": cursor})
            events += [etcd_json.event(each, True) for each in answer["events"]]
            cursor = cursor[0]
        return first, events


class Etcd:
    """A client of a single-member etcd's HTTP gateway."""

    def __init__(self, url: str) -> None:
        self.connection = http.client.HTTPConnection(url.removeprefix("http://"))

    def ask(self, op: str, request: dict[str, Any]) -> Any:
        self.connection.request("POST", ROUTES[op], json.dumps(request))
        answer = json.loads(self.connection.getresponse().read())
        for name in ("cluster_id", "member_id", "raft_term"):
            answer.get("header", {}).pop(name, None)
        answer.get("leases", []).sort(key=lambda lease: int(lease["ID"]))  # etcd orders them by expiry.
        return answer

    def events(self, first: int, count: int) -> list[Any]:
        """Watch from revision `first` until `count` events have arrived, and return them."""
        fields = {name: b64(value) for name, value in EVERYTHING.items()}
        request = {"create_request": {**fields, "start_revision": first, "prev_kv": True}}
        self.connection.request("POST", "/v3/watch", json.dumps(request))
        events: list[Any] = []
        with self.connection.getresponse() as answer:
            while len(events) < count:
                events += json.loads(answer.readline())["result"].get("events", [])
        self.connection.close()
        return events


class Follower:
    """A client of a node's HTTP gateway.  A local state machine gets the same requests, to count the watch events."""

    def __init__(self, url: str) -> None:
        self.gateway, self.local = Etcd(url), Ours()

    def ask(self, op: str, request: dict[str, Any]) -> Any:
        answer = self.gateway.ask(op, request)
        if op not in QUERIES:
            self.local.ask(op, request)
        return answer

    def events(self) -> tuple[int, list[Any]]:
        first, events = self.local.events()
        return first, self.gateway.events(first, len(events))


@contextlib.contextmanager
def follower() -> Iterator[Follower]:
    """Start three nodes, and yield a client of one that does not lead."""
    from served import served  # It imports this module.

    with tempfile.TemporaryDirectory() as directory, served(Path(directory), 3) as cluster:
        yield Follower(next(url for id, url in cluster.urls.items() if cluster.nodes[id].status()["leader"] != id))


@contextlib.contextmanager
def etcd() -> Iterator[str]:
    """Start etcd on free ports.  Yields its URL."""
    url, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    with tempfile.TemporaryDirectory() as directory:
        command = ["etcd", "--data-dir", directory, "--listen-client-urls", url, "--advertise-client-urls", url]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--unsafe-no-fsync"]
        command += ["--initial-cluster", f"default={peer}", "--logger", "zap", "--log-level", "error"]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            end = time.monotonic() + 60
            while True:
                with contextlib.suppress(OSError):
                    Etcd(url).ask("range", {"key": b64(b"a")})
                    break
                assert process.poll() is None and time.monotonic() < end, "etcd did not start"
                time.sleep(0.05)
            yield url
        finally:
            process.kill()
            process.wait()


def compare(url: str, seed: int, count: int, ours: Any = None, reads_back: bool = False) -> Counter[str]:
    """Send the same requests to both.  Returns how many of each kind there were, and how many errors.

    With `reads_back`, a serializable range directly follows each write.

    Raises:
        AssertionError: two answers differ.
    """
    theirs, ours, draw = Etcd(url), ours or Ours(), Draw(random.Random(seed))
    counts: Counter[str] = Counter()
    op = ""
    for number in range(count):
        op, request = ("range", draw.read_back()) if reads_back and op in WRITES else draw.request()
        counts["serializable"] += "serializable" in request
        expected, found = theirs.ask(op, request), ours.ask(op, request)
        for answer in (expected, found) if op == "lease" else ():
            answer["TTL"] = str(min(0, int(answer["TTL"])))  # It depends on time.
            answer.get("keys", []).sort()  # etcd returns them in arbitrary order.
        counts[op] += 1
        counts["errors"] += "error" in expected
        assert found == expected, f"request {number} of seed {seed}: {op} {json.dumps(request)}\n{found}\n{expected}"
        draw.revision = int(expected.get("header", {}).get("revision", draw.revision))
        if number % WATCHED == WATCHED - 1:
            first, events = ours.events()
            counts["events"] += len(events)
            for found, expected in itertools.zip_longest(events, theirs.events(first, len(events))):
                assert found == expected, f"an event before request {number} of seed {seed}\n{found}\n{expected}"
    return counts


def compare_seed(seed: int, count: int) -> Counter[str]:
    """Run the comparison against a fresh etcd."""
    with etcd() as url:
        if seed % 4:
            return compare(url, seed, count)
        with follower() as ours:
            return compare(url, seed, count, ours, reads_back=True)


@click.command()
@click.option("--requests", default=200_000, show_default=True)
@click.option("--seed", default=0, show_default=True)
@click.option("--jobs", default=4, show_default=True, help="How many at a time.")
def main(requests: int, seed: int, jobs: int) -> None:
    """Compare the answers of etcd and the state machine."""
    total: Counter[str] = Counter()
    each = min(5_000, requests)
    with ProcessPoolExecutor(jobs) as pool:
        done = [pool.submit(compare_seed, seed + number, each) for number in range(-(-requests // each))]
        with click.progressbar(as_completed(done), length=len(done), label="seeds") as finished:
            for future in finished:
                total += future.result()
    click.echo(json.dumps(total))


if __name__ == "__main__":
    main()
