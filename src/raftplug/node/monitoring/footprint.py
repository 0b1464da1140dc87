"""Sums up the data that a node holds in memory on purpose, so that other growth of its heap stands out as garbage."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from raftplug.replica.driver import Driver


class Footprint(NamedTuple):
    """The encoded size of a node's data.

    Attributes:
        states: by group, the bytes of state and history.  As Python objects, they take several times as much.
        buffers: the bytes of all logs, and of the results that are cached for retries.
    """

    states: Mapping[str, int]
    buffers: int = 0

    @classmethod
    def of(cls, drivers: Mapping[str, Driver]) -> Footprint | None:
        """Measure these groups.  Event loop thread only.

        Return None while a snapshot is being loaded, since its state is then incomplete, or is in memory twice.
        """
        if any(map(_is_loading, drivers.values())):
            return None
        return cls(
            states={group: _state_bytes(driver) for group, driver in drivers.items()},
            buffers=sum(_log_bytes(driver) + driver.applier.sessions.size() for driver in drivers.values()),
        )


def _state_bytes(driver: Driver) -> int:
    machine = driver.applier.machine
    with suppress(Exception):  # Both methods are optional.
        sizes = machine.state_sizes()
        state = machine._cached_bytes() if hasattr(machine, "_cached_bytes") else sizes["state"]  # Keyed objects.
        return int(state + sizes.get("history", 0))
    return driver.compaction.state_size() + _log_bytes(driver)  # Each entry may have added to the state.


def _log_bytes(driver: Driver) -> int:
    log = driver.raft.log
    return int(log.bytes_between(log.base_index + 1, log.last_index + 1)) if len(log) else 0


def _is_loading(driver: Driver) -> bool:
    """Return whether a load is in progress.  A replica that has failed may wait with its snapshot forever."""
    return driver.installer.loading is not None and driver.failure.problem is None
