"""etcd's API on the state machine "kv", shared by the JSON gateway and the gRPC service.

requests.py     etcd's requests as those of the machine
responses.py    the machine's answers and errors as etcd's
backend.py      batches, headers, and the maintenance calls
watches.py      a stream of watches
elections.py    locks and elections
ranges.py       ranges of any size
buffers.py      the memory of large answers
"""
