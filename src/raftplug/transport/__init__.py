"""Moves bytes between processes, and decides nothing.

cluster.py          the interface of a transport
redis/              the transport over Redis Streams
memory.py           the transport within one process
redundant.py        sends over several transports at once
servers.py          reduces the arguments that name a transport to one URL
key_policy.py       which transports need a cluster key
message_size.py     how much fits into a transport's messages
tls.py              recovers from the failure of a TLS socket
embedded_server.py  starts a server for demos and tests; fake_server.py is the one on fakeredis
"""
