import pytest

from raftplug.errors import LocalFailure, MissingDependency
from raftplug.replica.apply.results import stopping


@pytest.mark.parametrize(("kind", "is_storage"), [(LocalFailure, True), (MissingDependency, False)])
def test_only_a_failure_of_the_storage_is_blamed_on_it(kind, is_storage):
    (note,) = stopping("g", object(), kind("why")).__notes__
    assert ("storage" in note) == is_storage
