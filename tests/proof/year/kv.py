"""kv: dicts, leases, history, and a feed that numbers its writes in a named session."""

from __future__ import annotations

from contextlib import suppress
from typing import ClassVar

from raftplug_kv import KV, DistributedDict
from raftplug_kv.catalog import Catalog
from raftplug_kv.client import put
from raftplug_kv.errors import NotInRange

from raftplug.errors import RaftplugError, ResultEvicted
from year.workload import DELAYS_S, Workload
from year.world import MAX_SESSIONS, TIMEOUT_S

SPARE_DICTS = 2


def _append(token):
    return {"op": "append", "key": "tokens", "value": f" {token}"}


class Kv(Workload):
    machine = "kv"
    bounds: ClassVar = {
        "raftplug_kv.machine.formats._SPARE": SPARE_DICTS,
        "raftplug_kv.machine.formats.Formats.__init__.__defaults__": ((), (), SPARE_DICTS),
        "raftplug_kv.client._FIRST_KEYS": 4,
        "raftplug_kv.machine.machine._SWEEP_KEYS": 8,
    }

    def __init__(self, world):
        super().__init__(world)
        self.feed = None
        self.sequence = 0
        self.last_token = None  # The last one that the feed has written.

    def connect(self):
        self.kv = KV(self.world.client, TIMEOUT_S)
        self.flags = DistributedDict(self.world.client, "flags/", TIMEOUT_S)
        assert self.flags.get("beta") is None, (
            f"a key that was never set must be absent, but `beta` is {self.flags.get('beta')!r}"
        )

    def close(self):
        if self.feed:
            self.feed.close()

    def store(self, client, token, padding=""):
        client.propose(_append(token + padding), TIMEOUT_S)

    def collect(self):
        tokens = self.world.client.read({"op": "get", "key": "tokens"}) or ""
        if tokens:
            self.world.client.propose({"op": "delete", "key": "tokens"})
        return tokens.split()

    def do_dicts(self):
        for _ in range(SPARE_DICTS + 1):
            user = DistributedDict(self.world.client, f"{self.world.new_name():_<1000}/", TIMEOUT_S)
            user["theme"] = "dark"
            user.drop()
        self.world.reach("kv: empty dicts")
        assert b"flags/" in Catalog(self.kv).dicts(), (
            f"a dict in use must stay in the catalog, but flags/ is not in {Catalog(self.kv).dicts()}"
        )

    def do_history(self):
        first = self.kv.put(b"page/0", b"")
        values = [self.random.randbytes(900) for _ in range(6)]
        for number, value in enumerate(values):
            self.kv.put(b"page/%d" % number, value)
        assert [each.value for each in self.kv.prefix(b"page/")] == values, (
            "a paged range must return every value in order, but page/ does not"
        )
        self.world.reach("kv: page of a range")
        self.kv.delete(b"page/", b"page0")
        self.world.write(self.write)
        try:
            assert self.kv.get(b"page/0", first) == b"", (
                f"a read at revision {first} must return the empty value that page/0 had then"
            )
        except NotInRange:
            self.world.reach("kv: history")

    def set_deadline(self):
        key = self.world.new_name().encode()
        ttl = self.random.choice(DELAYS_S)
        self.kv.put(key, b"", self.kv.grant(ttl, renew=False).id)
        self.world.expect("the end of a kv lease", ttl, lambda: self.kv.get(key) is None)

    # -- the named session ---------------------------------------------------------------------------------------------

    def restart_feed(self):
        """The new process repeats the last write, however long ago that was."""
        self.close()
        self.feed = self.world.new_client(session="feed")
        if self.last_token is not None:
            with suppress(ResultEvicted):
                self.feed.propose(_append(self.last_token), TIMEOUT_S, sequence=self.sequence)

    def send_next(self, transition):
        self.sequence += self.random.choice((1, 1, 1, 7))
        return self.feed.propose_async(transition, TIMEOUT_S, sequence=self.sequence)

    def send(self, token):
        self.last_token = token
        return self.send_next(_append(token))

    def do_feed(self):
        """Write more than the table of sessions has room for, a few at a time."""
        self.restart_feed()
        for _ in range(9):
            for future in [self.send_next(put(b"position", b"")) for _ in range(20)]:
                future.result()
        assert self.kv.prefix(b"position")[0].version == 9 * 20, (
            f"each write of the feed must happen once, but the version is {self.kv.prefix(b'position')[0].version}, "
            f"not {9 * 20}"
        )
        self.kv.delete(b"position")
        self.send(self.world.effects.new()).result()
        self.world.reach("results of a named session")

    def do_feed_outage(self):
        self.restart_feed()
        self.send(self.world.effects.new()).result()
        token = self.world.effects.new()
        with self.world.outage():
            self.send(token).exception()
        self.restart_feed()

    def do_other_feeds(self):
        """Names beyond `max_sessions` may be refused, but must not make the feed's repetition run again."""
        self.restart_feed()
        self.send(self.world.effects.new()).result()
        for _ in range(MAX_SESSIONS):
            with self.world.new_client(session=self.world.new_name()) as other:
                self.world.write(lambda token: other.propose(_append(token), 0.2, sequence=1), RaftplugError)
        self.world.reach("max_sessions, with names")
        self.restart_feed()
