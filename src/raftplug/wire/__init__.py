"""The wire protocol between processes.  Nodes and clients use the same modules.  See docs/internals/protocol.md.

framing.py           the byte layout of a frame (framing.pxi is the compiled equivalent)
frames.py            encodes and decodes frames, with their signatures
outbox.py            collects the items for the next frames
key.py, signing.py   a key and its MAC; cluster_key.py reads and validates keys
client_key.py        a key with limited rights, which permissions.py describes scratch_servers.py   recognizes the
servers that this process has made for itself, to which no key file applies record_signatures.py lets the holder of a
client key verify the nodes' discovery records encryption.py        encrypts frames, if the key is an encrypting key
key_report.py        reports whether traffic is encrypted, and the progress of a key rotation
description.py       what a cluster stores about itself: name, groups, state machines and service URLs
renewal.py           corrects the sequence and boot numbers of a process whose frames are refused
directory_record.py  the discovery record with which a node announces itself
flow_control.py      sends large items in fragments; window.py paces them to the link's speed reply_line.py        makes
clients take turns to receive large responses remote_caller.py     sends the response to a request; members.py is the
member list in a response administration.py    the requests that list and change members and groups cut.py
the phases of a consistent cut, which a backup sends to the nodes overview.py          one node's view of a group, as a
row of its summary obstacle.py          determines whether a group can acknowledge a write releases.py          tracks
the protocol version of each process leader_news.py       notifies clients of a new leader
"""
