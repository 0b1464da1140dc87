"""`raftplug log` and `raftplug verify` show what a stopped node's directory holds, and change nothing in it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftplug import Node, codec
from raftplug.base.constants import TRANSITION
from raftplug.cli import main
from raftplug.core import log as log_module
from raftplug.core.log import Log
from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.interface import Write
from support.carts import Cart
from support.snapshots import snapshot_of


@pytest.fixture
def stopped(tmp_path: Path) -> Path:
    """The directory of a node with 40 transitions."""
    storage = DirectoryStorage(tmp_path / "n1", "n1", cluster=bytes(16), bootstrap=True)
    storage.create("g", b"configuration")
    log = Log()
    for index in range(1, 41):
        log.append(2, TRANSITION, codec.encode({"add": index}))
        storage.commit([Write("g", 2, None, index, log.slice(index, index + 1))])
    storage.close()
    return tmp_path / "n1"


def files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_log_prints_the_entries_of_a_stopped_node_without_changing_its_files(stopped: Path) -> None:
    before = files(stopped)
    done = CliRunner().invoke(main, ["log", str(stopped), "--group", "g", "--from", "39", "--json"])
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout) == {
        "group": "g",
        "snapshot": 0,
        "last": 40,
        "entries": [{"index": index, "term": 2, "kind": "transition", "value": {"add": index}} for index in (39, 40)],
    }
    for selection, indexes in ((["--before", "3"], [1, 2]), (["--key", "alice"], [])):
        done = CliRunner().invoke(main, ["log", str(stopped), *selection, "--json"])
        assert [entry["index"] for entry in json.loads(done.stdout)["entries"]] == indexes
    assert "40" in CliRunner().invoke(main, ["log", str(stopped), "--group", "g"]).stdout
    assert CliRunner().invoke(main, ["log", str(stopped), "--group", "other"]).exit_code == 2
    assert files(stopped) == before


def test_log_explains_why_there_are_no_entries_to_show(stopped: Path, tmp_path: Path) -> None:
    with Node(
        "n1", peers=["n1"], url="memory://log", data_dir=tmp_path / "clean", groups={"g": Cart()}, bootstrap=True
    ) as node:
        node.propose(["add", "tea"]).result()
    done = CliRunner().invoke(main, ["log", str(tmp_path / "clean"), "--group", "g"])
    assert done.exit_code == 0 and "snapshot has replaced the entries up to" in done.stderr, done.output
    assert "ends at 40" in CliRunner().invoke(main, ["log", str(stopped), "--group", "g", "--from", "41"]).stderr
    assert not CliRunner().invoke(main, ["log", str(stopped), "--group", "g"]).stderr


def test_verify_accepts_an_intact_data_directory_without_changing_it(stopped: Path) -> None:
    before = files(stopped)
    done = CliRunner().invoke(main, ["verify", str(stopped), "--json"])
    assert done.exit_code == 0, done.output
    group = {"group": "g", "term": 2, "snapshot": 0, "last": 40}
    assert json.loads(done.stdout) == {"ok": True, "node": "n1", "groups": [group], "problems": []}
    assert files(stopped) == before


def test_verify_names_the_file_and_the_index_of_a_corrupt_log_entry(stopped: Path) -> None:
    transition = codec.encode({"add": 20})
    (path,) = (path for path in stopped.iterdir() if transition in path.read_bytes())
    data = bytearray(path.read_bytes())
    data[data.index(transition)] ^= 1
    path.write_bytes(data)
    before = files(stopped)
    done = CliRunner().invoke(main, ["verify", str(stopped), "--json"])
    assert done.exit_code == 1
    told = json.loads(done.stdout)
    assert not told["ok"] and path.name in told["problems"][0] and "entry 20" in told["problems"][1]
    assert files(stopped) == before


def test_verify_reports_a_snapshot_with_a_wrong_digest(stopped: Path) -> None:
    storage = DirectoryStorage(stopped, "n1")
    stored = storage.load("g")
    assert stored is not None
    check = stored.log(log_module).checksum_at(30)
    storage.commit([Write("g", 2, None, **snapshot_of(30, 2, check, b"the state"))])
    storage.close()
    done = CliRunner().invoke(main, ["verify", str(stopped)])
    assert done.exit_code == 1 and "digest of the snapshot at index 30" in done.stderr
