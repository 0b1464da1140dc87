"""etcd's API on the state machine "kv", shared by the JSON gateway and the gRPC service.

requests.py     translates etcd requests into state machine requests
responses.py    translates the state machine's results and errors into etcd's
backend.py      request batching, response headers, and the maintenance calls
own_writes.py   lets serializable ranges see the writes that the node has acknowledged
limits.py       the service options that raise limits
renewals.py     batches lease renewals
addresses.py    the client URLs in the member list
watches.py      serves one watch stream
fanout.py       one shared event reader for all watches that have caught up
elections.py    locks and elections
contenders.py   cleans up the lock keys of callers that have given up
ranges.py       reads ranges of any size in pages
buffers.py      limits the memory used by large requests and responses
"""

from raftplug_kv.etcd.backend import VERSION, VERSIONS, Backend, checked, settle
from raftplug_kv.etcd.buffers import SMALL_BYTES, Budget, TooManyRequests, is_large
from raftplug_kv.etcd.elections import Elections
from raftplug_kv.etcd.limits import OPTIONS, Limits, limits_of
from raftplug_kv.etcd.ranges import Pages, has_pages, small_answer
from raftplug_kv.etcd.requests import MOST_FILTERS, Json, read, read_watch
from raftplug_kv.etcd.responses import Responses, code_of, status_of
from raftplug_kv.etcd.watches import Watches
from raftplug_kv.machine.machine import QUERIES
from raftplug_kv.requests import operations_left

__all__ = [
    "MOST_FILTERS",
    "OPTIONS",
    "QUERIES",
    "SMALL_BYTES",
    "VERSION",
    "VERSIONS",
    "Backend",
    "Budget",
    "Elections",
    "Json",
    "Limits",
    "Pages",
    "Responses",
    "TooManyRequests",
    "Watches",
    "checked",
    "code_of",
    "has_pages",
    "is_large",
    "limits_of",
    "operations_left",
    "read",
    "read_watch",
    "settle",
    "small_answer",
    "status_of",
]
