"""Clean stops and skipped entries, with threads and data directories."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftplug import Node, Settings
from raftplug.cli import main
from raftplug.offline.recovery import recover
from raftplug.testing import ThreeNodes
from support.world import Counter


class Fragile(Counter):
    def apply_transition(self, transition: Any) -> int:
        if transition["add"] < 0:
            raise OSError(5, "Input/output error")
        return super().apply_transition(transition)


def sole(directory: Path, **options: Any) -> Node:
    return Node("n1", peers=["n1"], url=f"memory://{directory.name}", data_dir=directory, bootstrap=True, **options)


def run(*words: Any) -> Any:
    return CliRunner().invoke(main, list(map(str, words)))


@pytest.mark.slow
def test_a_clean_stop_leaves_a_snapshot_of_every_group(tmp_path: Path) -> None:
    names = [f"g{number}" for number in range(50)]
    with sole(tmp_path, groups={name: Counter() for name in names}) as node:
        assert [each.result(10) for each in [node.propose({"add": 1}, group=name) for name in names]] == [1] * 50
    for name in names[::7]:
        shown = json.loads(run("log", tmp_path, "--group", name, "--json").output)
        assert shown["snapshot"] > 0  # A digest (seal) entry may become due during the stop.
        assert [each["kind"] for each in shown["entries"] if each["index"] > shown["snapshot"]] in ([], ["seal"])
        assert {"add": 1} in [entry["value"] for entry in shown["entries"]]


@pytest.mark.slow
def test_kill_leaves_no_snapshot() -> None:
    with ThreeNodes(Counter, settings=Settings(strict_outcomes=0)) as three:  # Or the leader would take a first one.
        assert three.nodes["n1"].propose({"add": 1}).result(10) == 1
        assert three.nodes["n1"].read(None) == 1  # A follower gets the result before it has applied the entry.
        three.restart("n1")
        assert three.nodes["n1"].status()["metrics"]["snapshot_index"] == 0
        assert three.nodes["n1"].read(None, consistency="stale") == 1


def test_log_and_skip_commands_show_and_skip_an_entry_that_stops_the_node(tmp_path: Path) -> None:
    with sole(tmp_path, state_machine=Fragile()) as node:
        assert node.propose({"add": 5}).result(10) == 5
        node.propose({"add": -1})
        assert node.join(10)
    (entry,) = (each for each in json.loads(run("log", tmp_path, "--json").output)["entries"] if "note" in each)
    index = entry["index"]
    assert (entry["value"], entry["note"]) == ({"add": -1}, "stopped here")
    refused = run("skip", tmp_path, "--entry", index, "--entry", index - 1)
    assert refused.exit_code == 2 and f"has executed entry {index - 1}" in refused.output
    assert "marked" not in run("log", tmp_path).output
    assert run("skip", tmp_path, "--entry", index).exit_code == 0
    assert "(marked to be skipped)" in run("log", tmp_path).output
    recover(tmp_path, "n1")  # Recovery keeps the skip mark.
    with sole(tmp_path, state_machine=Fragile()) as node:
        assert node.propose({"add": 1}).result(10) == 6
    assert json.loads(run("log", tmp_path, "--json").output)["skipped"] == [index]
    assert "skipped" in run("log", tmp_path).output
