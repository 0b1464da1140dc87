"""Edited code must not replay the log of a state machine without `digest`, whose results hide what it stores."""

from weakref import WeakKeyDictionary

import pytest

from raftplug import Settings, Snapshot, StateMachine
from raftplug.errors import RaftplugError
from raftplug.machine import code_walk, fingerprint
from raftplug.replica.leader.upgrades import Upgrades
from support.deployment import IDS, Deployment


class Prices(StateMachine):
    price = 0

    def apply_transition(self, amount):
        self.price += amount

    def query(self, request):
        return self.price

    def create_snapshot(self, index, term):
        return Snapshot(index, term, self.price)

    def set_snapshot(self, snapshot):
        self.price = snapshot.data


class Doubled(Prices):
    def apply_transition(self, amount):
        self.price += 2 * amount


class Digested(Prices):
    def digest(self):
        return b"%d" % self.price


class Reworded(Digested):
    def apply_transition(self, amount):
        self.price = amount + self.price


class DoubledAndDigested(Doubled, Digested):
    pass


def write_and_kill(site, *ids):
    site.client().propose(5)
    site.sleep(1)
    site.cut.update(ids)
    for id in ids:
        site.kill(id)
    site.cut.clear()
    site.forget_clients()


def alone(tmp_path, machine=Prices, **settings):
    return Deployment(tmp_path, {"a": machine}, peers=["n1"], settings=Settings(**settings))


def assert_refused(site):
    with pytest.raises(RaftplugError):
        site.client().read(None, timeout=5)
    assert "no digest shows that" in str(site.nodes["n1"].failure)
    site.kill("n1")
    site.forget_clients()


@pytest.mark.parametrize("strict_outcomes", [0, 1])
def test_edited_code_is_refused_until_the_old_code_has_saved_a_snapshot(tmp_path, strict_outcomes):
    with alone(tmp_path, strict_outcomes=strict_outcomes) as site:
        write_and_kill(site.start("n1"), "n1")
        assert_refused(site.start("n1", groups={"a": Doubled}))
        assert site.start("n1").client().read(None) == 5
        site.restart("n1", groups={"a": Doubled})
        site.client().propose(1)
        assert site.client().read(None) == 7


def test_edit_that_adds_a_digest_is_refused_too(tmp_path):
    with alone(tmp_path, strict_outcomes=1) as site:
        write_and_kill(site.start("n1"), "n1")
        assert_refused(site.start("n1", groups={"a": DoubledAndDigested}))


def test_edit_is_refused_if_the_node_no_longer_computes_digests(tmp_path):
    with alone(tmp_path, Digested) as site:
        write_and_kill(site.start("n1"), "n1")
        assert_refused(site.start("n1", groups={"a": DoubledAndDigested}, settings=Settings(digest_entries=0)))


def test_accept_changed_outcomes_lets_edited_code_replay(tmp_path):
    with alone(tmp_path) as site:
        write_and_kill(site.start("n1"), "n1")
        site.start("n1", groups={"a": Doubled}, settings=Settings(accept_changed_outcomes=1))
        assert site.client().read(None) == 10


@pytest.mark.parametrize(
    ("old", "new", "settings"),
    [
        (Digested, Reworded, {}),
        (Digested, Reworded, {"strict_outcomes": 0}),
        (Prices, Digested, {"snapshot_entries": 0}),
    ],
    ids=["with a digest", "with a digest under a grant", "without snapshots"],
)
def test_harmless_edit_replays(tmp_path, old, new, settings):
    with alone(tmp_path, old, **settings) as site:
        write_and_kill(site.start("n1"), "n1")
        assert site.start("n1", groups={"a": new}).client().read(None) == 5


@pytest.mark.parametrize(
    "change", [(fingerprint, "_PYTHON", "Python 3.99"), (code_walk, "surroundings", lambda *_: ["other time zones"])]
)
def test_unchanged_code_replays_with_another_python_or_host(tmp_path, monkeypatch, change):
    with alone(tmp_path) as site:
        write_and_kill(site.start("n1"), "n1")
        before = fingerprint.code_of(Prices())
        monkeypatch.setattr(*change)
        monkeypatch.setattr(fingerprint, "_known", WeakKeyDictionary())
        assert fingerprint.code_of(Prices()).id != before.id
        assert site.start("n1").client().read(None) == 5


def test_killed_member_with_edited_code_copies_the_state(tmp_path):
    with Deployment(tmp_path, {"a": Prices}) as site:
        write_and_kill(site.start(), "n3")
        site.start("n3", groups={"a": Doubled})
        assert site.until(lambda: site.nodes["n3"].read(None)) == 5


def test_member_that_missed_the_write_does_not_replay_it_for_the_others(tmp_path):
    with Deployment(tmp_path, {"a": Prices}) as site:
        site.start().client().read(None)
        site.stop("n3")
        write_and_kill(site, "n1", "n2")
        site.start(groups={"a": Doubled})
        with pytest.raises(RaftplugError):
            site.client().read(None, timeout=15)
        site.restart("n1")
        assert site.until(lambda: site.client().read(None)) == 5


def test_members_whose_sources_always_differ_follow_the_leader_without_copying(tmp_path, caplog):
    caplog.set_level("INFO")
    with Deployment(tmp_path) as site:
        for id, machine in zip(IDS, (Prices, Digested, Reworded), strict=True):
            site.start(id, groups={"a": machine})
        site.client().propose(5)
        assert [site.nodes[id].read(None) for id in IDS] == [5] * 3
    assert "has copied the state" not in caplog.text


def test_edited_code_still_replays_what_an_earlier_release_has_logged(tmp_path):
    class Rewritten(Prices):
        def apply_transition(self, amount):
            self.price = amount + self.price

    with alone(tmp_path) as site:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Upgrades, "is_missing", lambda _, version: version > 8)
            write_and_kill(site.start("n1"), "n1")
        assert site.start("n1", groups={"a": Rewritten}).client().read(None) == 5
