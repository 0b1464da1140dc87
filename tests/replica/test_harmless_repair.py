"""Tests that a repair keeps the damaged files until it succeeds, and that a false finding does not stop the group."""

import errno
import os
import re
import zlib
from unittest.mock import Mock

import pytest

import raftplug
from raftplug.client.erasure import erase
from raftplug.errors import StateDamaged
from raftplug.replica import damaged_files
from raftplug.replica.damaged_files import DamagedDirectory, RenamedFiles
from raftplug.storage import scrub
from raftplug.storage.journal.files import Files
from raftplug.testing.kits import CheckFailed
from raftplug.testing.kits.machine import checks
from support.carts import Cart
from support.deployment import Deployment
from support.pages import PLUGIN_GUIDE

cases = pytest.mark.parametrize
DENIED = PermissionError(errno.EACCES, "Permission denied")


def alone(root, machine, **settings):
    settings = raftplug.Settings(min_free_disk_bytes=0, **settings)
    return Deployment(root, {"a": lambda: machine}, peers=["n1"], settings=settings)


def findings(d):
    return d.nodes["n1"].status()["damage"]["findings"]


# -- the damaged files -------------------------------------------------------------------------------------------------


@cases("limit", ["none", "size", "no links", "unreadable"])
def test_first_kept_copy_of_damaged_files_is_not_overwritten_by_a_later_repair_attempt(tmp_path, monkeypatch, limit):
    if limit in ("size", "no links"):
        monkeypatch.setattr(damaged_files, "_MAX_COPIED_BYTES", 0)
    if limit == "no links":
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EPERM, "not supported")))
    if limit == "unreadable":
        monkeypatch.setattr("shutil.copyfileobj", Mock(side_effect=OSError(errno.EIO, "a bad sector")))
    file = tmp_path / "group-a/folder/file"
    file.parent.mkdir(parents=True)
    files = DamagedDirectory(tmp_path / "group-a")
    for text in ("the last copy", "half rebuilt"):
        file.write_text(text)
        files.keep()
        file.unlink()
    assert files.exist() and [each.read_text() for each in tmp_path.rglob("file")] == ["the last copy"]
    files.remove()
    assert not files.exist() and os.listdir(tmp_path) == ["group-a"]


def test_a_small_damaged_file_is_copied_and_a_large_one_linked(tmp_path):
    (directory := tmp_path / "group-a").mkdir()
    (directory / "small").write_text("the last copy")
    (directory / "large").touch()
    os.truncate(directory / "large", 64 << 20)
    DamagedDirectory(directory).keep()
    (directory / "small").write_text("")  # A `reset` may empty it in place.
    assert (tmp_path / "damaged-group-a/small").read_text() == "the last copy"
    assert (tmp_path / "damaged-group-a/large").samefile(directory / "large")


@cases("is_damaged", [False, True])
def test_damaged_file_set_aside_at_startup_counts_as_one_repair(tmp_path, is_damaged):
    with alone(tmp_path, raftplug.keyed(Cart)) as d:
        d.start("n1")
        cart = raftplug.objects(Cart, d.client())["a"]
        cart.add("tea")
        d.stop()
        if is_damaged:
            next(tmp_path.rglob("*.db")).write_bytes(b"a bad header" * 200)
        d.start("n1").sleep(2)
        assert cart.count("tea") == 1
        assert findings(d) == d.nodes["n1"].status()["damage"]["repairs"] == is_damaged


@pytest.mark.slow
def test_an_erasure_is_not_confirmed_while_a_damaged_file_is_kept(tmp_path, monkeypatch):
    with alone(tmp_path, raftplug.keyed(Cart)) as d:
        d.start("n1")
        raftplug.objects(Cart, d.client())["a"].add("tea")
        d.stop()
        next(tmp_path.rglob("*.db")).write_bytes(b"a secret" * 200)
        with monkeypatch.context() as patch:
            patch.setattr(RenamedFiles, "remove", Mock(side_effect=DENIED))
            d.start("n1")
            assert "keeps a damaged file" in str(erase(d.client(), ["a secret"], 5))
        d.restart("n1")
        assert "'n1': None" in str(erase(d.client(), ["a secret"], 30))
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"a secret" in path.read_bytes()]


# -- findings ----------------------------------------------------------------------------------------------------------


class Checked(raftplug.StateMachine):
    """Its check fails while there is a `mistake`, and from `is_damaged` until a reset."""

    mistake = None
    is_damaged = False

    def reset(self):
        self.is_damaged = False
        return True

    def apply_transition(self, transition):
        return transition

    def create_snapshot(self, index, term):
        return raftplug.Snapshot(index, term, None)

    def set_snapshot(self, snapshot):
        pass

    def verify_state_files(self):
        yield 1
        if self.is_damaged or self.mistake:
            raise StateDamaged("a wrong checksum", self.reset) from self.mistake


FINDERS = cases("finder", [{"snapshot_entries": 5}, {"scrub_interval_ms": 2000}], ids=["snapshot", "scrub"])


def write(d):
    d.client().propose_many([b"x" * 1000] * 5, 5)
    d.sleep(0.5)


@FINDERS
def test_damage_that_recurs_right_after_a_repair_is_reported_as_snapshot_failed(tmp_path, finder):
    machine = Checked()
    with alone(tmp_path, machine, **finder) as d:
        d.start("n1")
        machine.mistake = ValueError()
        for _ in range(12):
            write(d)
        assert findings(d) == 1 and "snapshot_failed" in d.codes("n1")
        machine.mistake = None
        d.until(lambda: "snapshot_failed" not in d.codes("n1"))


@FINDERS
def test_new_damage_after_a_repair_is_repaired_too(tmp_path, finder):
    machine = Checked()
    with alone(tmp_path, machine, **finder) as d:
        d.start("n1")
        for count in (1, 2, 3):
            machine.is_damaged = True
            d.until(lambda: write(d) or not (machine.is_damaged or "state_damaged" in d.codes("n1")))
            assert findings(d) == count


@FINDERS
def test_verify_state_files_failure_caused_by_a_permission_error_is_not_damage(tmp_path, finder):
    machine = Checked()
    with alone(tmp_path, machine, **finder) as d:
        d.start("n1")
        machine.mistake = DENIED
        for _ in range(8):
            write(d)
        assert not findings(d)


@cases(("owner", "name"), [(scrub, "read_uncached"), (Files, "read_at")], ids=["journal", "snapshot"])
def test_a_scrub_without_permission_is_incomplete_and_finds_no_damage(tmp_path, monkeypatch, caplog, owner, name):
    with alone(tmp_path, Checked(), scrub_interval_ms=2000) as d:
        d.start("n1")
        write(d)
        d.client().snapshot()
        monkeypatch.setattr(owner, name, Mock(side_effect=DENIED))
        d.sleep(4)
        assert not findings(d) and "is incomplete" in caplog.text


# -- the kit -----------------------------------------------------------------------------------------------------------

EXAMPLE = re.search(r"```python\n(def verify_state_files.*?)```", PLUGIN_GUIDE, re.DOTALL)[1]


class Newest(raftplug.StateMachine):
    """Keeps the last three transitions as files."""

    reset = None

    def __init__(self, directory):
        self.directory = directory
        self.checksums = {}
        self.count = 0

    def apply_transition(self, transition):
        self.count += 1
        path = self.directory / str(self.count)
        path.write_bytes(b"text")
        self.checksums[path] = zlib.crc32(b"text")
        if len(self.checksums) > 3:
            oldest = next(iter(self.checksums))
            del self.checksums[oldest]
            oldest.unlink()


def check_files_with(source, monkeypatch):
    names = {"zlib": zlib, "StateDamaged": StateDamaged}
    exec(source, names)  # noqa: S102
    monkeypatch.setattr(Newest, "verify_state_files", names["verify_state_files"], raising=False)
    (check,) = (each for each in checks(Newest, [1, 2]) if each.name == "intact files pass their check")
    check()


@cases(("text", "mistake"), [("path not in self.checksums", "False"), ("crc32(data)", "crc32(data[1:])")])
def test_conformance_kit_accepts_the_documented_file_check_and_rejects_broken_variants(monkeypatch, text, mistake):
    check_files_with(EXAMPLE, monkeypatch)
    with pytest.raises(CheckFailed, match="verify_state_files fails on intact files"):
        check_files_with(EXAMPLE.replace(text, mistake), monkeypatch)
