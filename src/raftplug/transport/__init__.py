"""Transports, which carry opaque messages between processes and contain no consensus logic.

cluster.py          the transport interface
redis/              the Redis Streams transport
memory.py           the in-process transport
redundant.py        sends every message over several transports
servers.py          converts the arguments that select a transport into one URL
key_policy.py       decides which transports need a cluster key
message_size.py     size limits that follow from a transport's maximum message size
tls.py              cleans up after a TLS socket has failed
certificates.py     reads the expiry dates of the certificates in a PEM file
embedded_server.py  starts a Redis server for demos and tests; fake_server.py is its fakeredis fallback
"""
