"""Tests for the note that `stopping` adds to the error that stops a replica."""

import pytest

from raftplug.errors import LocalFailure, MissingDependency
from raftplug.replica.apply.results import stopping


@pytest.mark.parametrize(("kind", "is_storage"), [(LocalFailure, True), (MissingDependency, False)])
def test_stop_note_mentions_storage_only_for_a_storage_failure(kind, is_storage):
    (note,) = stopping("g", object(), kind("why")).__notes__
    assert ("storage" in note) == is_storage
