"""A broker for Celery: set `broker_transport = "raftplug_queue.celery:Transport"`.

broker.py     the options, and the client that the connections of a process share
feed.py       prefetching and acknowledging
channel.py    queues, exchanges and messages
transport.py  connections and event loops
"""

from raftplug_queue.celery.transport import Transport

__all__ = ["Transport"]
