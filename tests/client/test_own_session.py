"""Tests for the lifecycle of a client's or forwarding node's session, against real nodes."""

import pytest

import raftplug
from raftplug import Client, Node
from raftplug.base.settings import Settings
from raftplug.errors import OutcomeUnknown
from raftplug.offline.restore import restore
from support.waiting import wait_until
from support.world import IDS, World

URL = "memory://own-session"


class Counter(raftplug.Replicated):
    total = 0

    @raftplug.replicated
    def add(self):
        self.total += 1
        return self.total


def node_in(directory):
    return Node(
        "n1", peers=["n1"], url=URL, data_dir=directory, state_machine=Counter(), bootstrap=not directory.exists()
    )


def test_closing_a_client_frees_an_anonymous_session_but_keeps_a_named_session(tmp_path):
    with node_in(tmp_path / "n1"), Client(URL) as observer:

        def sessions():
            return observer.status(60)["nodes"][0]["metrics"]["sessions"]

        with Client(URL) as anonymous, Client(URL, session="job") as named:
            assert (named.propose(["add"], 60, sequence=1), anonymous.propose(["add"], 60)) == (1, 2)
            before = sessions()
        wait_until(lambda: sessions() == before - 1, "the session to be freed")
        with Client(URL, session="job") as named:
            assert named.propose(["add"], 60, sequence=1) == 1


def test_follower_keeps_forwarding_proposals_after_its_session_is_evicted(core):
    world = World(core, settings=Settings(max_sessions=1))
    followers = sorted(set(IDS) - {world.elect()})
    assert [world.result(world.propose(id, {"add": 1})) for id in followers * 3] == [1, 2, 3, 4, 5, 6]


def test_client_opened_before_a_restore_cannot_write_and_its_error_says_to_open_a_new_client(tmp_path):
    with node_in(tmp_path / "original"), Client(URL) as client:
        client.propose(["add"], 60)
        client.backup(tmp_path / "backup")
    for name in ("first", "second"):
        restore(tmp_path / "backup", tmp_path / name, id="n1", peers=["n1"])
    with Client(URL) as survivor:
        with node_in(tmp_path / "first"):
            assert survivor.propose(["add"], 60) == 2
        with node_in(tmp_path / "second"), Client(URL) as fresh:
            assert fresh.propose(["add"], 60) == 2
            with pytest.raises(OutcomeUnknown, match="open a new client"):
                survivor.propose(["add"], 1.5)
            assert fresh.propose(["add"], 60) == 3
