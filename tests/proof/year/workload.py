"""The base class of the workloads, with the acts that they share."""

from __future__ import annotations

import abc
import contextlib
from typing import ClassVar

from raftplug.errors import ClusterError, QuotaExceeded, SessionExpired, TooLarge
from year.world import DAY, MAX_SESSIONS, World

DELAYS_S = (60, 5 * DAY, 40 * DAY, 120 * DAY)


class Workload(abc.ABC):
    """A program whose live data stays constant.  Each method `do_*` is an act, which must not raise.

    Attributes:
        machine, options: as for `VirtualCluster`.
        quota: the setting `max_state_bytes`.
        bounds: small values for constants of the product, by their dotted names.
        outage_errors, size_errors: what a call may raise in an outage, and if its data does not fit.
    """

    options = None
    quota = 16 << 10
    bounds: ClassVar = {}
    outage_errors = (ClusterError, SessionExpired)
    size_errors = (QuotaExceeded, TooLarge)

    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random

    def connect(self):  # noqa: B027
        """Make the objects of a process that has just started."""

    def set_up(self):  # noqa: B027
        """Declare what must last for the whole year."""

    def set_deadline(self):  # noqa: B027
        """Start something that ends after a delay, and tell `World.expect`."""

    def close(self):  # noqa: B027
        """Close the workload's own clients."""

    @abc.abstractmethod
    def store(self, client, token, padding=""):
        """Write a token in such a way that a second execution would show."""

    @abc.abstractmethod
    def collect(self):
        """Remove all tokens from the state, and return them."""

    def write(self, token):
        self.store(self.world.client, token)

    def write_through_outage(self, call):
        if self.random.random() < 0.7:  # Otherwise the outage often meets only the opening of a session.
            self.world.write(call)
        with self.world.outage():
            for _ in range(2):
                self.world.write(call, self.outage_errors)

    def do_outage(self):
        self.write_through_outage(self.write)

    def do_fill(self):
        """Exceed the quota.  After `collect`, the same room must be free again."""
        world = self.world

        def fits(size):
            return world.write(lambda token: self.store(world.client, token, " " * size), self.size_errors)

        assert fits(self.quota // 4), (
            f"deleted data must free its quota, but {self.quota // 4:,} bytes of {self.quota:,} are refused"
        )
        assert not all(fits(self.quota // 4) for _ in range(8)), (
            f"the quota of {self.quota:,} bytes must be enforced, but twice as much was stored"
        )
        world.reach(f"quota of {type(self).__name__}")
        assert not fits(self.quota + world.settings.max_transition_bytes), (
            f"the quota of {self.quota:,} bytes must be enforced, but a larger write was accepted"
        )

    def do_crowd(self):
        """Other processes push the program's session out of the table."""
        self.world.write(self.write)
        with contextlib.ExitStack() as stack:
            for _ in range(MAX_SESSIONS):
                client = stack.enter_context(self.world.new_client())
                self.world.write(lambda token, client=client: self.store(client, token))
            self.world.write(self.write)
        self.world.reach("anonymous sessions")
