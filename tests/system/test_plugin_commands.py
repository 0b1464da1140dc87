"""`raftplug plugins new` writes a plugin that works, and `raftplug plugins check` finds one that does not."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftplug.cli import main
from raftplug.cli.new_plugin import KINDS
from support.processes import installed, raftplug

pytestmark = [pytest.mark.process, pytest.mark.slow]


def new(name: str, kind: str) -> tuple[int, str]:
    result = CliRunner().invoke(main, ["plugins", "new", name, "--kind", kind])
    return result.exit_code, result.output


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.every_commit
def test_a_new_plugin_passes_its_own_test(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert new("raftplug-new-one", kind)[0] == 0
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "raftplug-new-one"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def test_nothing_is_overwritten_and_a_wrong_name_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "raftplug-here").mkdir()
    for name, text in [("raftplug-here", "exists already"), ("json", "invalid plugin name")]:
        code, output = new(name, "machine")
        assert (code, text in output) == (2, True), output
    assert [path.name for path in tmp_path.rglob("*")] == ["raftplug-here"]


WRONG = """
import time
from raftplug import StateMachine, hookimpl

class Wrong(StateMachine):
    def apply_transition(self, transition):
        return time.time()
    def example_transition(self, random):
        return 1

class Bare(StateMachine):
    def apply_transition(self, transition): ...

@hookimpl
def raftplug_state_machines():
    return {"wrong": Wrong, "bare": Bare}
"""


def test_a_check_names_what_is_wrong_and_has_an_exit_code(tmp_path: Path) -> None:
    path = installed(tmp_path, "wrong", WRONG)
    done = raftplug("plugins", "check", "wrong-machine", "--json", PYTHONPATH=path, PYTHONWARNINGS="ignore")
    assert done.returncode == 1, done.stderr
    failed = [row for row in json.loads(done.stdout)["checks"] if row["result"] == "failed"]
    assert [(row["part"], row["check"]) for row in failed] == [
        ("machine bare", "it can be checked"),
        ("machine wrong", "no clock, random source or id is used"),
    ]
    assert failed[0]["why"] == "Bare has no examples: write example_transition(self, random)"
    assert failed[1]["why"].startswith("time.time in wrong_machine.py:7")


def test_a_check_of_an_unknown_plugin_says_which_there_are() -> None:
    result = CliRunner().invoke(main, ["plugins", "check", "no-such-plugin"])
    assert result.exit_code == 2
    assert "there is no plugin 'no-such-plugin': installed: raftplug" in result.output
    assert os.linesep not in result.output.strip()
