"""A broker and a result backend for Celery.  Importing this package registers the `raftplug+` URL scheme with kombu.

servers.py     translates Celery's settings for URLs, TLS and logins
options.py     transport options
worker.py      whether the caller is a worker, and which task it runs
stalls.py      how long a task has waited for the queue
sendings.py    distinguishes a workflow that is sent again from a redelivered one
outbox.py      sends the writes of a process in order, in batches
renewal.py     renews the lease from a native thread, under gevent
broker.py      the client that the connections of a process share, and how long its calls wait
parts.py       splits large results and messages into parts
publishing.py  publishes messages
feed.py        prefetching and acknowledging
channel.py     queues, exchanges and consumers
declarations.py  kombu's cache of declared queues
transport.py   connections and event loops
handover.py    passes tasks to the prefork pool
starts.py      records the start of a task in the Raft log before the task runs
interruptions.py  time limits and cancellations
reports.py     hides passwords in `celery report`
tools.py       registers this transport with Celery and Flower
backend.py     results and chords
"""

from importlib.util import find_spec

from kombu.transport import TRANSPORT_ALIASES

from raftplug_queue.celery.transport import Transport, confirm

__all__ = ["Transport", "confirm"]

TRANSPORT_ALIASES["raftplug"] = f"{__name__}:Transport"
if find_spec("celery"):
    from raftplug_queue.celery import interruptions, reports, starts

    starts.install()
    interruptions.install()
    reports.install()
