"""The command that `raftplug restore` prints to start the node.  test_procedures.py runs it on a real cluster."""

from pathlib import Path

import pytest

from raftplug import Settings
from support.deployment import Deployment
from support.ports import REFUSED_URL
from support.processes import invoke, succeeded
from support.replays import back_up

URL = f'redis = "{REFUSED_URL}"\n'
BOTH = 'groups = {a = "kv", b = "primitives"}\n'


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    root = tmp_path_factory.mktemp("site")
    settings = Settings(archive_dir=root / "archive")
    with Deployment(root, {"a": "kv", "b": "primitives"}, peers=["n1"], settings=settings) as site:
        back_up(site.start("n1"), root / "all.backup", "ab")
        site.stop()
    return str(root / "all.backup")


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path / "raftplug.toml"


def start_command(backup, *options, **environment):
    done = invoke("restore", backup, "--id", "n1", "--peers", "n1", "--data-dir", "new dir", *options, **environment)
    return succeeded(done).stdout.splitlines()[-1].removeprefix("start it: raftplug node --id n1 ")


@pytest.mark.parametrize(
    ("configuration", "expected"),
    [
        (URL + BOTH, "--data-dir 'new dir'"),
        (URL + 'groups = {a = "kv", b = "primitives", c = "kv"}', "--data-dir 'new dir'"),
        (URL + 'groups = {b = "primitives"}\nmachine = "kv"', "--group b=primitives --group a --data-dir 'new dir'"),
        (URL + 'groups = {b = "primitives"}', "--group b=primitives --group a --data-dir 'new dir' …"),
        (BOTH, "--data-dir 'new dir' …"),
        ("", "--group a --group b --data-dir 'new dir' …"),
    ],
    ids=["all groups", "a further group", "a default machine", "a missing machine", "no URL", "empty"],
)
def test_start_command_keeps_the_configured_groups_and_marks_missing_options(backup, file, configuration, expected):
    file.write_text(f"[raftplug]\n{configuration}")
    assert start_command(backup, "--group=a", "--group=b", RAFTPLUG_CONFIG=str(file)) == expected


def test_start_command_repeats_a_configuration_file_from_the_command_line(backup, file):
    file.write_text(f"[raftplug]\n{URL}{BOTH}")
    assert start_command(backup, "--config", file.name) == f"--config {file.resolve()} --data-dir 'new dir'"


@pytest.mark.parametrize("choice", [["--group", "a=kv"], ["--group", "a", "--machine", "kv"]])
def test_start_command_names_the_state_machine_that_was_chosen_for_the_replay(backup, file, choice):
    file.write_text(f"[raftplug]\n{URL}")
    archive = str(Path(backup).with_name("archive"))
    command = start_command(backup, "--archive", archive, *choice, RAFTPLUG_CONFIG=str(file))
    assert command == "--group a=kv --data-dir 'new dir'"
