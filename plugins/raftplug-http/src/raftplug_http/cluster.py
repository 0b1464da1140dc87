"""/status: the status of all nodes of a group.  Any node serves it, as a single response or as an event stream."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator, Mapping
from itertools import islice
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse

from raftplug import Client, Node
from raftplug.errors import RaftplugError, Unavailable
from raftplug.kit.listener import Right
from raftplug.kit.probes import is_available
from raftplug.problems import Problem, columns, problems_in
from raftplug_http.answers import refusal
from raftplug_http.groups import Readings
from raftplug_http.keys import STREAM, event
from raftplug_http.routes import Endpoint

Json = dict[str, Any]
_INTERVAL_S: Final = 1.0
_KEPT: Final = 120  # Number of past samples that are kept, and sent to a client that opens a stream.
_IDLE_S: Final = 30.0  # Polling stops after this long without a request.
_OTHER_IDLE_S: Final = 5.0  # The same timeout for a group that is not served.  Stopping frees a `_MAX_OPEN` slot.
_MAX_OPEN: Final = 16  # How many other groups may be polled at the same time.  Each needs its own `Client`.
_TIMEOUT_S: Final = 2.0
_MAX_GROUPS: Final = 100
_MAX_GAUGES: Final = 200
_MAX_PROBLEMS: Final = 20  # How many problems of other groups a sample lists.
_OF_CLIENT: Final = "this client: "
_OF_OTHER_GROUPS: Final = frozenset(
    {"id", "role", "liveness", "term", "commit", "applied", "lag", "metrics", "problems", "problem_details"}
    | {"address", "url", "urls", "version", "machine_version", "disk", "certificates"}
)


class Cluster:
    """Polls the status of all nodes of a group once per second, as long as clients request it.

    `GET /status` returns a sample with these fields:

    - `me`, `leader`, `followers`: `id` and `address`, as in hraftd.  The leader's are empty if there is none.
    - `group`, `machine`, `term`, `quorum`, `survives`, `obstacle`, `nodes`, `cluster`: as in `raftplug status --json`.
    - `nodes[].metrics`: counters since the node started.  A duration has `total_us`, and `counts[k]` for
      [2^(k-1), 2^k) µs.  `peers` has the frames sent, bytes sent, frames received and bytes received for each peer.
    - `problems`: each with `node`, `code`, `text` and `remedy`, plus `group` if it belongs to another group.
    - `groups`, `group_count`: the 100 least healthy groups, each with `available`, and the total number of groups.
    - `gauges`, `gauge_count`, `gauge_errors`: the first 200 gauges of this node's state machines.
    - `revision`: the revision of this node's replica of the served key-value store; null if it is not known.
    - `at`: the Unix time of the sample, in milliseconds.
    - `is_served`: whether this is the group on which the service's other routes operate.
    - `is_unreachable`: whether no node has answered the poll, so that the sample has only this node's own view.

    `GET /status?group=NAME` returns the same for another group of the cluster, with fewer fields in `nodes`.

    Args:
        node: a running node.
        group: the group's name.
        readings: the source of the state machines' gauges.
        has_tokens: whether the service uses tokens.  If so, the messages of other groups' problems are hidden,
            because they may quote keys and values.
    """

    def __init__(self, node: Node, group: str, readings: Readings | None = None, *, has_tokens: bool = False) -> None:
        self._has_tokens = has_tokens
        self._readings = readings or Readings(node, group)
        self._node = node
        self._group = group
        self._samples: deque[tuple[int, Json]] = deque(maxlen=_KEPT)
        self._count = 0
        self._news = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._wanted_at = 0.0
        self._idle_s = _IDLE_S
        self._others: dict[str, Cluster] = {}
        self.urls: dict[Any, str] = {}
        """The HTTP URL that each node last reported, by node id."""

    def routes(self) -> list[Endpoint]:
        """Return the routes of the cluster status."""
        return [Endpoint("GET", "/status", self._status, Right.READ)]

    async def latest(self) -> Json:
        """Return the newest status sample.  If polling was not running, start it and wait for its first result."""
        self._want()
        while not self._samples:
            await self._await_news()
        return self._samples[-1][1]

    async def addresses(self) -> Mapping[Any, str]:
        """Return the HTTP URL that each node last reported, by node id.

        This also keeps polling active, so that later calls get current URLs.  If no URL is known yet, it waits up to
        `_TIMEOUT_S` for a poll.
        """
        self._want()
        if not self.urls:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.latest(), _TIMEOUT_S)
        return self.urls

    async def _status(self, request: Request) -> Response:
        group = request.query_params.get("group") or self._group
        if group == self._group:
            return await self._respond(request)
        if not await self._knows(group):
            return refusal(f"this node knows no group {group[:100]!r}", 5, 404)
        self._others = {name: each for name, each in self._others.items() if each._is_polling()}
        if group not in self._others:
            if len(self._others) >= _MAX_OPEN:
                return refusal(f"{_MAX_OPEN} other groups are open at this node: close one, or use another node", 8)
            self._others[group] = _OtherGroup(self, group)
        return await self._others[group]._respond(request)

    async def _knows(self, group: str) -> bool:
        """Return whether this node hosts `group`, or the latest status of its cluster lists that group.

        Being able to reach the group is not enough, because the transport may also reach the groups of other clusters.
        """
        return group in self._node.leaders() or any(each["name"] == group for each in (await self.latest())["groups"])

    def _is_polling(self) -> bool:
        return self._task is not None and not self._task.done()

    async def _respond(self, request: Request) -> Response:
        self._want()
        if "text/event-stream" not in request.headers.get("accept", ""):
            return JSONResponse(await self.latest())
        return StreamingResponse(self._events(), media_type="text/event-stream", headers=STREAM)

    async def _events(self) -> AsyncIterator[str]:
        """Yield the recent status samples as server-sent events, and then the sample from each new poll."""
        last = 0
        while True:
            self._want()
            for number, sample in list(self._samples):
                if number > last:
                    last = number
                    yield event(sample, number)
            if not self._samples or self._samples[-1][0] == last:
                await self._await_news()

    async def _await_news(self) -> None:
        """Wait for the next sample, or for a short time.

        The wait is limited because polling may end meanwhile, for example if this process is suspended for longer than
        the idle timeout.  It is then started again.
        """
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._news.wait(), _INTERVAL_S)
        self._want()

    def _want(self) -> None:
        """Record that a client wants the status: start polling if necessary, and postpone the timeout that stops it."""
        self._wanted_at = time.monotonic()
        if not self._is_polling():
            self._samples.clear()
            self._task = asyncio.create_task(self._sample())

    async def _sample(self) -> None:
        """Poll the group's status and append each result to `_samples`, until no client has asked for `_idle_s`."""
        client: Client | None = None
        key = None
        try:
            while time.monotonic() - self._wanted_at < self._idle_s:
                began = time.monotonic()
                try:
                    key, before = self._node.client_options()["key"], key
                    if client is not None and key != before:  # The cluster key was rotated, so reconnect.
                        await asyncio.to_thread(client.close)
                        client = None
                    client = client or await asyncio.to_thread(self._open)
                    found = await asyncio.to_thread(client.status, _TIMEOUT_S)
                    if not any(row["role"] for row in found["nodes"]):
                        raise Unavailable(found["nodes"][0]["problems"][-1].removeprefix(_OF_CLIENT))
                except RaftplugError as error:
                    found = await asyncio.to_thread(self._alone, str(error))
                measured = await self._measured()
                if self._samples:  # Only the newest sample keeps its gauges and per-group details.
                    old = self._samples[-1][1]
                    old["gauges"] = []
                    old["groups"] = [{"name": each["name"], "leader": each["leader"]} for each in old["groups"]]
                self._count += 1
                self._samples.append((self._count, self._complete(found) | measured))
                self._news.set()
                self._news = asyncio.Event()
                await asyncio.sleep(max(0.1, began + _INTERVAL_S - time.monotonic()))
        finally:
            # Clear this before closing the `Client`, so that a request that arrives meanwhile restarts the polling.
            self._task = None
            if client is not None:
                await asyncio.to_thread(client.close)

    async def _measured(self) -> Json:
        """Return the /status fields that this node's state machines supply: their gauges, and the store's revision."""
        found = await self._readings.read(dict.fromkeys([self._group, *islice(self._node.leaders(), _MAX_GROUPS)]))
        gauges = ({"group": group, **gauge._asdict()} for group, each in found.items() for gauge in each.gauges)
        errors = {group: Problem("gauges_failed", each.error) for group, each in found.items() if each.error}
        return {
            "gauges": list(islice(gauges, _MAX_GAUGES)),
            "gauge_count": sum(len(each.gauges) for each in found.values()),
            "gauge_errors": [{"group": group, "text": self._shown(group, error)} for group, error in errors.items()],
            "revision": found[self._group].store.get("revision") if self._serves(self._group) else None,
        }

    def _serves(self, group: str) -> bool:
        return group == self._group

    def _shown(self, group: str, problem: Problem) -> Problem:
        """Return a group's problem report, redacted if this service's HTTP clients may not see that group's data.

        A token gives access to the data of only one group, the one that the service was started for.  So if tokens are
        in use, a problem of any other group is reduced to its code.  The problem's message may quote that group's data,
        and so may a remedy (advice on fixing the problem) that the state machine supplies.
        """
        if self._serves(group) or not self._has_tokens:
            return problem
        return Problem(problem.code, f"{problem.code} (a token does not give the details of group {group})")

    def _open(self) -> Client:
        return Client(group=self._group, **self._node.client_options())

    def _alone(self, text: str) -> Json:
        """Build a fallback status from what this node knows locally.  `text` is the error that made the poll fail.

        The poll uses a separate `Client`, so the group may still be working even though that client cannot reach it.
        """
        problem = Problem("transport", text)
        row: Json = {"id": self._node.id, "role": None, "problems": [], "obstacle": problem.plain()}
        with contextlib.suppress(RaftplugError):
            row = self._node.status(self._group)
        row.update(columns([*problems_in(row), problem]))
        quorum = {"needed": len(row.get("voters", ())) // 2 + 1, "reachable": 1}
        known = {name: row.get(name) for name in ("machine", "leader", "term", "obstacle")}
        return {"group": self._group, **known, "quorum": quorum, "nodes": [row], "is_unreachable": True}

    def _complete(self, found: Json) -> Json:
        """Convert the group status `found`, in the format of `Client.status`, to a /status response.

        This adds the hraftd-compatible fields `me`, `leader` and `followers`, the nodes' HTTP URLs, the problems with
        their remedies, and the list of groups.
        """
        problems: dict[tuple[Any, str], Json] = {}
        for row in found["nodes"]:
            for service in row.get("services", ()):
                url = str(service.get("url"))
                if url.startswith("http") and "//0.0.0.0" not in url and "//[::]" not in url:
                    self.urls[row["id"]] = url
            for text in problems_in(row):
                # A problem prefixed with "this client: " is about the `Client` that polls the status.  That client runs
                # in this process, so attribute the problem to this node.
                own = text.removeprefix(_OF_CLIENT)
                node = row["id"] if own == text else self._node.id
                problems[node, own] = {"node": node, "code": text.code, "text": own, "remedy": text.remedy}
        groups, count = found.get("groups"), found.get("group_count")
        if not groups:
            leaders = self._node.leaders()
            groups = [{"name": name, "leader": leader} for name, leader in islice(leaders.items(), _MAX_GROUPS)]
            count = len(leaders)
        for group in groups:
            for each in group.get("problems", ()):
                each.update(self._shown(group["name"], Problem(each["code"], each["text"], each["remedy"])).plain())
        others = (
            {**problem, "group": each["name"]}
            for each in groups
            if each["name"] != self._group
            for problem in each.get("problems", ())
        )
        members = [{"id": row["id"], "address": self.urls.get(row["id"], "")} for row in found["nodes"]]
        no_leader = {"id": "", "address": ""}
        return {
            "me": next((each for each in members if each["id"] == self._node.id), no_leader),
            "leader": next((each for each in members if each["id"] == found["leader"]), no_leader),
            "followers": [each for each in members if each["id"] != found["leader"]],
            "group": found["group"],
            "machine": found.get("machine"),
            "term": found["term"],
            "quorum": found["quorum"],
            "survives": found.get("survives"),
            "obstacle": found["obstacle"],
            "nodes": [{**row, "url": self.urls.get(row["id"])} for row in found["nodes"]],
            "problems": [*problems.values(), *islice(others, _MAX_PROBLEMS)],
            "cluster": found.get("cluster"),
            "groups": [{**each, "available": is_available(each)} for each in groups],
            "group_count": count,
            "at": time.time_ns() // 1_000_000,
            "is_served": True,
            "is_unreachable": found.get("is_unreachable", False),
        }


class _OtherGroup(Cluster):
    """Polls a group that the service does not serve.

    The service's tokens allow a client to see this group's health, but not its data.
    """

    def __init__(self, served: Cluster, group: str) -> None:
        super().__init__(served._node, group, served._readings, has_tokens=served._has_tokens)
        self._idle_s = _OTHER_IDLE_S
        self.urls = dict(served.urls)

    def _serves(self, group: str) -> bool:
        return False

    def _complete(self, found: Json) -> Json:
        rows = [row | columns(self._shown(self._group, each) for each in problems_in(row)) for row in found["nodes"]]
        sample = super()._complete({**found, "nodes": rows})
        nodes = [{name: row[name] for name in row if name in _OF_OTHER_GROUPS} for row in sample["nodes"]]
        return {**sample, "nodes": nodes, "is_served": False}
