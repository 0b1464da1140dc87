"""`status` notes that the replicas' time zone data differs, but only where that can undo an acknowledged write."""

import shutil
import zoneinfo
from datetime import datetime
from importlib.resources import files

import pytest

import raftplug
from raftplug._machine.surroundings import ZoneData, zone_data
from raftplug.client.status import merge_status
from support.deployment import Deployment, Ledger


class Diary(raftplug.Replicated):
    last: object = None

    @raftplug.replicated
    def note(self, when):
        self.last = when


def notes(**rows):
    status = merge_status("g", {id: {"id": id, "code": "c", **row} for id, row in rows.items()}, set())
    return {node["id"]: node["notes"] for node in status["nodes"] if "notes" in node}


def test_each_node_that_relies_on_zones_names_the_nodes_with_other_data():
    usual = {"zones": "a", "relies_on_zones": True}
    found = notes(n1=usual, n2={**usual, "relies_on_zones": False}, n3={**usual, "zones": "b"})
    assert list(found) == ["n1", "n3"]
    assert "differs from that of n3," in found["n1"][0] and "differs from that of n1, n2," in found["n3"][0]


@pytest.mark.parametrize(
    "other", [{"zones": "a"}, {}, {"zones": "b", "code": "other"}], ids=["same data", "earlier release", "other code"]
)
def test_no_note_about_a_node_with_the_same_data_unknown_data_or_other_code(other):
    assert notes(n1={"zones": "a", "relies_on_zones": True}, n2=other) == {}


@pytest.mark.parametrize("is_strict", [False, True])
def test_replica_relies_on_zones_after_a_call_with_a_zone_unless_outcomes_are_strict(tmp_path, monkeypatch, is_strict):
    monkeypatch.setattr(zone_data, "is_used", False)
    settings = raftplug.Settings(strict_outcomes=int(is_strict))
    with Deployment(tmp_path, {"a": Diary, "plain": Ledger}, peers=["n1"], settings=settings) as cluster:
        node = cluster.start("n1").nodes["n1"]
        diary = raftplug.proxy(Diary, cluster.client())
        diary.note(datetime(2030, 1, 1))
        assert node.status("a")["zones"] and not node.status("a")["relies_on_zones"]
        diary.note(datetime(2030, 1, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Paris")))
        assert node.status("a")["relies_on_zones"] == (not is_strict)
        assert "zones" not in node.status("plain")


def test_digest_differs_if_a_file_of_the_host_overrides_a_zone_of_the_tzdata_package(tmp_path):
    packaged, overridden = ZoneData(), ZoneData()
    (tmp_path / "Europe").mkdir()
    shutil.copy(files("tzdata") / "zoneinfo" / "UTC", tmp_path / "Europe" / "Paris")
    try:
        zoneinfo.reset_tzpath([])
        packaged.measure()
        zoneinfo.reset_tzpath([tmp_path])
        overridden.measure()
    finally:
        zoneinfo.reset_tzpath()
    assert None is not packaged.digest != overridden.digest is not None


def test_unreadable_zone_data_gives_no_digest_and_no_error(monkeypatch):
    monkeypatch.setattr(zoneinfo, "available_timezones", lambda: open("/", "rb"))  # noqa: SIM115
    data = ZoneData()
    data.measure()
    assert data.digest is None
