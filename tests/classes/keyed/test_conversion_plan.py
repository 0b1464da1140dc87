"""Converting keyed objects with remembered decisions has the same outcomes as deciding everything for each object."""

import pytest

from raftplug.classes.evolution.plan import Plan
from raftplug.classes.keyed import schema_versions
from raftplug.classes.shaper import Shaper
from raftplug.classes.state import State
from support.conversions import transcript

pytest.importorskip("pydantic")


def decide_afresh(plan, function, *arguments):
    return function(*arguments)


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 30))])
def test_plan_changes_no_result_error_checksum_or_row(tmp_path, monkeypatch, seed):
    planned = transcript(seed, tmp_path / "planned")
    monkeypatch.setattr(Plan, "decide", decide_afresh)
    monkeypatch.setattr(Shaper, "_leaves_objects", lambda *_: False)
    monkeypatch.setattr(State, "reloader", lambda state: state.loader(state.capture()))
    monkeypatch.setattr(schema_versions.SchemaVersions, "_fits_as_row", lambda *_: False)
    assert transcript(seed, tmp_path / "afresh") == planned
