"""Logs each warning about a class once, without ever affecting the class or the running call."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

_logger = logging.getLogger("raftplug")
_warned: Final[WeakKeyDictionary[type, set[str]]] = WeakKeyDictionary()


def warn_once(kind: type, texts: Iterable[str]) -> None:
    """Log those of the warnings `texts` that are new for the class `kind`.

    Pass a generator that searches for them.  The search may run the application's code, and so may a logging handler.
    An exception from either is ignored, since it would fail a call on only some replicas.
    """
    with suppress(Exception):
        for text in texts:
            logged = _warned.setdefault(kind, set())
            if text not in logged:
                logged.add(text)
                with suppress(Exception):
                    _logger.warning("%s", text)
