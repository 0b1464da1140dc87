"""Gets a real node to push a change to a watch."""

from raftplug_kv import KV

from support.waiting import wait_until


def after_a_push(watcher, writer):
    """Change the key b"a" until a change is pushed.  Return the watch's `long_poll` function and its next query."""
    poll, store = watcher.long_poll(), KV(writer)
    query = {"op": "watch", "key": b"a", "cursor": [store.put(b"a", b"") + 1]}

    def is_pushed():
        answer = poll(query, None)
        watcher.sleep_async(0.02).result()  # Only rare changes are pushed.
        store.put(b"a", b"pushed")
        query["cursor"], _ = answer.result()
        return watcher._loop.waiting

    wait_until(is_pushed, "a change is pushed")
    return poll, query
