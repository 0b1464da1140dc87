"""A broker and a result backend for Celery.  Importing this package teaches kombu the scheme `raftplug+`.

servers.py     URLs, TLS and logins, as Celery writes them
options.py     transport options
worker.py      whether the caller is a worker, and which task it runs
stalls.py      how long a task has waited for the queue
sendings.py    tells a workflow that is sent again from a redelivery
outbox.py      sends the writes of a process in order, in batches
renewal.py     renews the lease from a native thread, under gevent
broker.py      the client that the connections of a process share, and how long its calls wait
parts.py       large results and messages
publishing.py  messages on their way into the queue
feed.py        prefetching and acknowledging
channel.py     queues, exchanges and consumers
transport.py   connections and event loops
starts.py      logs the start of a task before it runs
interruptions.py  time limits and cancellations
tools.py       what Celery and Flower have to be told of this transport
backend.py     results and chords
"""

from importlib.util import find_spec

from kombu.transport import TRANSPORT_ALIASES

from raftplug_queue.celery.transport import Transport, confirm

__all__ = ["Transport", "confirm"]

TRANSPORT_ALIASES["raftplug"] = f"{__name__}:Transport"
if find_spec("celery"):
    from raftplug_queue.celery import interruptions, starts

    starts.install()
    interruptions.install()
