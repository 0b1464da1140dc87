### Many requests at a time

`propose_many` and a client's pipelines send requests in batches, which is faster than waiting for each result:

```python
def load(client: raftplug.Client, rows: Iterable[tuple[bytes, bytes]]) -> int:
    puts = ({"op": "put", "key": key, "value": value} for key, value in rows)
    return len(client.propose_many(puts))

def look(client: raftplug.Client) -> tuple[dict, dict]:
    with client.pipeline() as pipe:
        alice = pipe.read({"op": "range", "key": b"alice"})
        bob = pipe.read({"op": "range", "key": b"bob"})
    return alice.result(), bob.result()
```

A batch is [not a transaction](#raftplugclientpipelinepipeline), and its requests may be reordered. To enforce an
order, wait for each result, or put the steps into one transition.
