"""An encrypting key hides all traffic, and a rotation reaches every part of a running node that uses the key."""

import pytest

from raftplug import Client
from raftplug.errors import InvalidArgument
from raftplug.transport.memory import MemoryCluster
from raftplug.wire.cluster_key import cluster_keys
from raftplug.wire.directory_record import is_authentic
from support.deployment import Deployment

SIGNING = "0123456789abcdef" * 2
ENCRYPTING = "encrypt:fedcba9876543210"
MARKER = b"private4711value"


def rotate(cluster):
    """Take all nodes from the signing key to the encrypting one, as the manual says."""
    for keys in ([SIGNING, ENCRYPTING], [ENCRYPTING, SIGNING], ENCRYPTING):
        for node in cluster.nodes.values():
            node.rotate_key(keys)
        cluster.sleep(0.1)


def record_frames(cluster):
    frames = []
    cluster.hub.drop = lambda source, target, frame: frames.append(frame)
    return frames


@pytest.fixture
def single(tmp_path):
    with Deployment(tmp_path, peers=["n1"], key=SIGNING) as cluster:
        cluster.start("n1").nodes["n1"].propose("before").result(10)
        yield cluster


@pytest.mark.parametrize("key", [SIGNING, ENCRYPTING], ids=["signing", "encrypting"])
def test_frames_contain_plaintext_with_a_signing_key_but_not_with_an_encrypting_key(tmp_path, key):
    with (
        Deployment(tmp_path, key=key) as cluster,
        Client(cluster.url, "a", key=key) as client,
    ):
        frames = record_frames(cluster)

        def end_step():
            assert any(MARKER in frame for frame in frames) == (key == SIGNING)
            frames.clear()

        cluster.start()
        client.propose(MARKER)
        end_step()
        assert client.read(None) == [MARKER]
        end_step()
        client.backup(tmp_path / "backup")
        end_step()
        cluster.start("n4", peers=(), bootstrap=False)
        assert cluster.until(lambda: cluster.nodes["n4"].read(None, consistency="stale")) == [MARKER]
        end_step()


def test_running_nodes_encrypt_after_a_rotation(tmp_path):
    with Deployment(tmp_path, key=SIGNING) as cluster:
        nodes = cluster.start().nodes
        nodes["n1"].propose("before").result(10)
        rotate(cluster)
        frames = record_frames(cluster)
        nodes["n1"].propose(MARKER).result(10)
        assert nodes["n2"].read(None) == ["before", MARKER]
        assert frames and not any(MARKER in frame for frame in frames)


def test_client_options_provide_the_new_key_after_a_rotation(single):
    node = single.nodes["n1"]
    rotate(single)
    with Client(group="a", **node.client_options()) as client:
        assert client.read(None) == ["before"]


def test_rejected_rotate_key_leaves_client_options_unchanged(single):
    node = single.nodes["n1"]
    with pytest.raises(InvalidArgument, match="not a valid key"):
        node.rotate_key("short")
    assert node.client_options()["key"] == SIGNING


def test_connected_client_cannot_write_with_the_retired_key(single):
    node = single.nodes["n1"]
    with Client(single.url, "a", key=SIGNING) as client:
        client.propose("trusted")
        rotate(single)
        assert client.propose_async("retired", 1).exception(10) is not None
    assert node.read(None) == ["before", "trusted"]


def test_status_and_discovery_record_show_the_new_key_after_a_rotation(single):
    node = single.nodes["n1"]
    rotate(single)
    [key] = cluster_keys(ENCRYPTING)
    [record] = single.hub.records.values()
    assert is_authentic(record, [key])
    assert node.status()["keys"] == record["keys"] == [{"id": key.id, "encrypts": True}]


def test_transport_gets_set_secrets_at_each_rotation_step(single, monkeypatch):
    told = []
    monkeypatch.setattr(MemoryCluster, "set_secrets", lambda self, secrets: told.append(secrets))
    rotate(single)
    assert len(told) == 3
    old, new = told[0]
    assert old != new and told[1:] == [(new, old), (new,)]
