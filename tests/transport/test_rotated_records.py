"""Which records of the Redis directory remain for a reader with the old cluster key."""

from types import SimpleNamespace

import msgpack

from raftplug.transport.redis.directory import Directory


def remaining(*entries):
    """Read entries, each a time in seconds, a node, a key and further fields.  Return the nodes and keys that stay."""
    directory = Directory(b"directory", SimpleNamespace(holds=lambda id: False), None)
    directory.is_believed = lambda record: record["key"] == "old"
    for second, id, key, fields in entries:
        record = {"cluster": "names", "founded": "ours", "id": id, "key": key, **fields}
        directory._add_entries([(b"%d-0" % (second * 1000), [b"r", msgpack.packb(record)])], True, 0)
    return {(record["id"], record["key"]) for record in directory.records()}


def test_only_the_last_record_of_a_node_counts_whatever_its_key():
    assert remaining((1, "n1", "old", {}), (2, "n1", "new", {})) == {("n1", "new")}
    assert remaining((1, "n1", "new", {}), (2, "n1", "old", {})) == {("n1", "old")}
    assert remaining((1, "n1", "new", {}), (2, "n1", "old", {"gone": True, "founded": None})) == set()


def test_another_cluster_with_the_same_names_hides_no_record():
    for founded in ("theirs", None, []):
        assert ("n1", "old") in remaining((1, "n1", "old", {}), (60, "n1", "new", {"founded": founded}))


def test_killed_nodes_record_is_kept_only_while_another_node_uses_its_key():
    killed = (1, "n1", "old", {})
    rotated = (20, "n2", "new", {})
    assert remaining(killed, rotated) == {("n2", "new")}
    assert ("n1", "old") in remaining(killed, (10, "n3", "old", {}), rotated)
