"""Keeps an error in *diagnostics*, the code that only warns or measures, from stopping a node.

All nodes run the same diagnostics in similar situations, so one bug in them could otherwise stop the whole cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from raftplug.base.ids import Id
from raftplug.inspection.foreign import described, log_raised

_logger = logging.getLogger("raftplug")


class Diagnostics:
    """Runs a node's diagnostics, and logs their errors instead of raising them.  Not thread-safe.

    Attributes:
        errors: the first error of each function that has failed, by the function's name.  The simulator treats any
            entry as a bug, so that catching the errors does not hide them from it.
    """

    def __init__(self, id: Id) -> None:
        self.errors: dict[str, str] = {}
        self._id = id

    def run(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a function whose failure does not affect the node's work.  Only its first error is logged."""
        try:
            function(*arguments)
        except Exception as error:
            name = function.__qualname__
            if name in self.errors:
                return
            self.errors[name] = described(error)
            with suppress(Exception):  # The program's logging handler or filter may be what has failed.
                log_raised(_logger, error, "node %s: %s failed; the node keeps running (logged once)", self._id, name)
