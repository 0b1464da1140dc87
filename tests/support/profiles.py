"""State machines whose arguments are time zone names, timestamps and TTLs, none of which they validate well."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import raftplug
from raftplug import logged

UNKNOWN_ZONE = "Asia/Beijing"
NANOSECONDS = 1_800_000_000 * 10**9


class Profile(raftplug.Replicated):
    types = raftplug.Types(raftplug.StoredAs(ZoneInfo, str, ZoneInfo))

    def __init__(self):
        self.value = None
        self.writes = 0

    @raftplug.replicated
    def keep(self, value):
        self.value = value
        self.writes += 1
        return self.writes

    @raftplug.replicated
    def move_to(self, name):
        self.writes += 1
        self.value = ZoneInfo(name)

    @raftplug.replicated
    def move_checked(self, name):
        try:
            self.move_to(name)
        except ZoneInfoNotFoundError:
            raise ValueError("there is no such time zone") from None

    @raftplug.replicated
    def report(self, seconds):
        self.writes += 1
        self.value = datetime.fromtimestamp(seconds, UTC)

    @raftplug.replicated
    def later(self, method, argument):
        logged.call_later(1, getattr(self, method), argument)

    def count(self):
        return self.writes


class Expiring(raftplug.StateMachine):
    """Each transition is a TTL in seconds.  `query` returns the logged times at which `tick` found one expired."""

    convert = staticmethod(lambda deadline: deadline)

    def __init__(self):
        self.deadlines = []
        self.expiries = []

    def apply_at(self, ttl, at):
        self.deadlines.append(at.time_us + ttl * 1_000_000)
        return at.time_us

    def due(self):
        return self.convert(min(self.deadlines)) if self.deadlines else None

    def tick(self, at):
        self.expiries.append(at.time_us)
        self.deadlines = [each for each in self.deadlines if each > at.time_us]

    def query(self, request):
        return self.expiries
