"""Tells a service's listener whether its node has a cluster key, which the service must not let clients bypass.

A plugin creates its listener from the URL alone, so the fact travels in a context variable.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_has_key: ContextVar[bool] = ContextVar("raftplug_has_key", default=False)


@contextmanager
def behind_key(has_key: bool) -> Iterator[None]:
    """Make `is_behind_key` return `has_key` in the `with` block, and in the tasks that are created there."""
    token = _has_key.set(has_key)
    try:
        yield
    finally:
        _has_key.reset(token)


def is_behind_key() -> bool:
    """Return whether the node whose service is being checked or run has a cluster key."""
    return _has_key.get()
