"""Tests that calls wait for a group that was stored at an old state machine version, and then fail clearly."""

import pytest
from raftplug_primitives import Counter, Primitives, Queue

from raftplug import was_executed
from raftplug.errors import UpgradePending
from raftplug.testing import VirtualCluster

LARGE = range(1_001)  # So many items are written in parts.


@pytest.fixture
def outdated(monkeypatch):
    """A group that was stored at state machine version 2.  n1 and n2 have been upgraded, and n3 is down."""
    current = Primitives.version
    monkeypatch.setattr(Primitives, "version", 2)
    with VirtualCluster(Primitives) as cluster:
        Queue(cluster.client, "jobs").put("old")
        cluster.sleep(2)
        cluster.kill("n3")
        monkeypatch.setattr(Primitives, "version", current)
        for id in ("n1", "n2"):
            cluster.restart(id)
        assert len(Queue(cluster.client, "jobs")) == 1
        yield cluster


@pytest.mark.parametrize(
    "call",
    [
        lambda client: Queue(client, "jobs", timeout=2).put_all(LARGE),
        lambda client: Queue(client, "jobs", timeout=2).clear(),
        lambda client: Counter(client, "hits", timeout=2).delete(),
    ],
    ids=["put_all", "clear", "delete"],
)
def test_write_that_an_old_machine_version_lacks_raises_upgrade_pending_and_changes_nothing(outdated, call):
    with pytest.raises(UpgradePending, match="upgrade and start every member") as caught:
        call(outdated.client)
    assert was_executed(caught.value) is False
    assert len(Queue(outdated.client, "jobs")) == 1


def test_large_write_waits_until_the_last_member_is_upgraded(outdated):
    queue = Queue(outdated.client, "jobs")
    write = outdated.spawn(queue.put_all, LARGE)
    outdated.sleep(3)
    assert not write.done()
    outdated.restart("n3")
    write.result(10)
    assert len(queue) == 1 + len(LARGE)
