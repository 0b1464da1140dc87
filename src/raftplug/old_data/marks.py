"""How release 0.5.0 charges request fingerprints against the quota.

The current release does not charge for them.  But whether a call fit within the quota is part of its outcome, so a
replay must charge exactly as that release did.
"""

from __future__ import annotations

from typing import Any, Final

from raftplug import core

_MAX_BYTES_PER_CALL: Final = 256


def counted_size(request: Any, fingerprints: list[Any], were_sent: bool) -> int:
    """Return how many bytes of the quota are charged for the fingerprints of a request."""
    if were_sent:
        return len(core.encode(fingerprints))
    # The node computed the fingerprints from its own code, which may differ between replicas.  So estimate their size
    # from the request instead.
    return min(len(core.encode(request)), _MAX_BYTES_PER_CALL * len(fingerprints))
