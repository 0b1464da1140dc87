"""The server's public parts, for a service with routes of its own.

`await run(Listener(url, options=LIMITS), Routes([Endpoint(...)]), "a line for the log")` serves them with this
package's TLS, tokens, origin checks and limits.
"""

from raftplug_http.access import Access
from raftplug_http.answers import STATUSES, Streamed
from raftplug_http.buffers import Buffers
from raftplug_http.cluster import Cluster
from raftplug_http.routes import Endpoint, Routes
from raftplug_http.server import LIMITS, run

__all__ = [
    "LIMITS",
    "STATUSES",
    "Access",
    "Buffers",
    "Cluster",
    "Endpoint",
    "Routes",
    "Streamed",
    "run",
]
