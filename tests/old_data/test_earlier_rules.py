"""Entries before a group's first seal keep the outcomes that release 0.3.0 gave them."""

import json
import tarfile

import pytest

from raftplug import codec
from raftplug.base.constants import TRANSITION
from raftplug.testing.kits.replica import TERM, Replica
from support.upgraded_class import ARCHIVE, app, node, play


@pytest.mark.slow_cases
@pytest.mark.parametrize("group", ["new", "upgraded"])
def test_log_written_by_release_0_3_0_replays_with_its_original_outcomes(tmp_path, group):
    with tarfile.open(ARCHIVE) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12 has Python 3.11.2.
        archive.extractall(tmp_path)
    answer = json.loads((tmp_path / "answers.json").read_text())[group]
    with node(tmp_path / group, 2) as running:
        assert running.read(["last"]) == answer
    with node(tmp_path / group, 2) as running:
        assert running.propose(["probe"]).result(60) == answer | {"descriptor": True, "timer": False}


@pytest.mark.slow
def test_new_group_applies_entries_with_the_current_releases_semantics(tmp_path):
    for answer in play(tmp_path).values():
        assert all(answer.values()), answer


def test_testing_kit_replica_applies_entries_with_the_current_releases_semantics():
    old, new = Replica(lambda: app(1)), Replica(lambda: app(2))
    old.tick(1)
    old.apply([(TRANSITION, TERM, codec.encode(["fill"]))])
    new.load(old.applier.applied, b"".join(old.snapshot()))
    new.tick(2)
    ((_, answer),) = new.apply([(TRANSITION, TERM, codec.encode(["probe"]))])
    assert all(answer.values()), answer
