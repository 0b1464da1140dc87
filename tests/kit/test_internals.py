"""Tests for `are_unchanged`, which checks that another package's internals still have the expected form."""

import pytest

from raftplug.kit.internals import are_unchanged


def test_are_unchanged_accepts_instance_attributes_and_extra_optional_parameters(caplog):
    assert are_unchanged("queue:Queue", "mutex", "put(self, item)", "_put(self, _)", otherwise="") and not caplog.text


@pytest.mark.parametrize("owner", ["queue:Queue", "queue:Gone", "queue.gone:Queue"])
@pytest.mark.parametrize("member", ["gone", "gone(self)", "put(self)", "put(self, block, item)", "qsize(self, more)"])
def test_are_unchanged_logs_a_changed_member_once_with_its_consequence(caplog, owner, member):
    for _ in range(2):
        assert not are_unchanged(owner, member, otherwise="it fails")
    assert caplog.text.count(f"so it fails: expected {member} in {owner}") == 1
