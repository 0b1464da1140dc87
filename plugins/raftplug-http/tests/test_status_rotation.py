"""The status page keeps a `Client` open, which must follow rotations of the node's cluster key."""

import asyncio

from raftplug_http.cluster import Cluster

from raftplug import Node
from raftplug.transport.memory import MemoryHub
from raftplug.wire.cluster_key import cluster_keys
from raftplug.wire.directory_record import is_authentic
from support.waiting import wait_until

OLD = "0123456789abcdef" * 2
NEW = "fedcba9876543210" * 2


def test_status_sampling_uses_the_new_cluster_key_after_rotate_key(tmp_path, monkeypatch):
    monkeypatch.setattr("raftplug_http.cluster._INTERVAL_S", 0)
    monkeypatch.setattr("raftplug_http.cluster._TIMEOUT_S", 30)

    def announces_new_key():
        records = MemoryHub.named(tmp_path.name).records.copy().values()
        return any(is_authentic(record, cluster_keys(NEW)) for record in records)

    async def sample_after_rotation(node):
        cluster = Cluster(node, node.group)
        await cluster.latest()
        node.rotate_key(NEW)
        wait_until(announces_new_key, "the announcement")
        await cluster._news.wait()
        return await cluster.latest()

    options = {"url": f"memory://{tmp_path.name}", "data_dir": tmp_path, "groups": {"kv": "kv"}}
    with Node("n1", peers=["n1"], bootstrap=True, key=OLD, **options) as node:
        node.read(lambda _: None, timeout=60)
        [row] = asyncio.run(sample_after_rotation(node))["nodes"]
    assert "transport" not in [each["code"] for each in row["problem_details"]]
    assert row["role"] == "leader"
