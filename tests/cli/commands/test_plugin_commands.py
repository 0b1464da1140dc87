"""`raftplug plugins new` writes a plugin that works, and `raftplug plugins check` finds one that does not."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
from click.testing import CliRunner

from raftplug.cli import main
from raftplug.cli.commands.plugins.new_plugin import KINDS
from raftplug.plugins import Plugins
from raftplug.testing.kits import Check
from raftplug.urls import scheme_of
from support.processes import installed, path_with, raftplug

pytestmark = [pytest.mark.process, pytest.mark.slow]


def new(name: str, kind: str) -> tuple[int, str]:
    result = CliRunner().invoke(main, ["plugins", "new", name, "--kind", kind])
    return result.exit_code, result.output


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.every_commit
def test_plugins_new_generates_a_plugin_whose_tests_pass(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert new("raftplug-new-one", kind)[0] == 0
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "raftplug-new-one"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def test_plugins_new_rejects_an_existing_directory_and_a_name_without_the_prefix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "raftplug-here").mkdir()
    for name, text in [("raftplug-here", "already exists"), ("my-counter", "must start with 'raftplug-'")]:
        code, output = new(name, "machine")
        assert (code, text in output) == (2, True), output
    assert [path.name for path in tmp_path.rglob("*")] == ["raftplug-here"]


@pytest.mark.parametrize("name", ["raftplug-a", "raftplug-a/", "it's here/raftplug-a", "{}/it's here/raftplug-a"])
def test_new_prints_commands_that_name_the_created_directory(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "it's here").mkdir()
    _, output = new(name.format(tmp_path), "machine")
    *pip, requirement, _, _, tests = shlex.split(output.partition("next: ")[2])
    assert pip == ["pip", "install", "-e"]
    assert requirement.startswith(("./", "/")) and requirement.endswith("/raftplug-a[test]")
    (project,) = tmp_path.rglob("pyproject.toml")
    assert Path(requirement.removesuffix("[test]")).resolve() == Path(tests).resolve() == project.parent.resolve()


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


def test_plugins_check_lists_the_failed_checks_and_exits_with_1(tmp_path: Path) -> None:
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


ENTRY_POINT = """
import time
from raftplug import StateMachine, hookimpl

class Machine(StateMachine):
    def __init__(self, options):
        self.is_wrong = options.get("wrong", "{is_wrong}") == "True"
    def apply_transition(self, transition):
        return time.time() if self.is_wrong else 1
    def example_transition(self, random):
        return 1

async def serve(node, group, url): ...

@hookimpl
def raftplug_state_machines():
    return dict({name}=Machine)
"""
SERVICE = """
@hookimpl
def raftplug_services():
    return dict({name}=serve)
"""


def shop(directory, **sources):
    """Install the package `shop`, with an entry point for each source, and return the PYTHONPATH."""
    info = directory / "shop-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: shop\nVersion: 1\n")
    (info / "entry_points.txt").write_text("\n".join(["[raftplug]", *(f"{name} = shop_{name}" for name in sources)]))
    for name, source in sources.items():
        (directory / f"shop_{name}.py").write_text(source.format(name=name, is_wrong=name == "wallets"))
    return path_with(directory)


@pytest.mark.parametrize(
    ("arguments", "failing"),
    [
        (["shop"], {"machine wallets"}),
        (["shop", "--machine-option", "wallets:wrong=False"], set()),
        (["shop", "--machine-option", "carts:wrong=True"], {"machine carts", "machine wallets"}),
        (["shop", "--machine-option", "wrong=False"], {"machine wallets"}),  # It goes only to the first state machine.
        (["shop:wallets", "--machine-option", "wrong=False"], set()),
    ],
)
def test_check_covers_every_entry_point_of_a_package(arguments, failing, tmp_path):
    path = shop(tmp_path, carts=ENTRY_POINT, wallets=ENTRY_POINT)
    done = raftplug("plugins", "check", *arguments, "--json", PYTHONPATH=path)
    assert done.returncode == bool(failing), done.stderr
    assert {row["part"] for row in json.loads(done.stdout)["checks"] if row["result"] == "failed"} == failing


def test_check_names_a_later_entry_point_that_does_not_load(tmp_path):
    done = raftplug("plugins", "check", "shop", "--json", PYTHONPATH=shop(tmp_path, carts=ENTRY_POINT, tills="1 / 0"))
    (failed,) = [row for row in json.loads(done.stdout)["checks"] if row["result"] == "failed"]
    assert (done.returncode, failed["part"], failed["check"]) == (1, "plugin shop:tills", "it loads")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], {"carts": "carts", "wallets": "wallets"}),
        (["--machine", "wallets"], {"carts": "wallets", "wallets": "wallets", "web": "wallets"}),
        (["--machine", "carts"], {"carts": "carts", "wallets": "wallets", "web": "carts"}),
    ],
)
def test_check_runs_a_service_with_the_state_machine_of_its_entry_point(arguments, expected, monkeypatch):
    plugins = Plugins(built_in=False)
    for entry_point, name in [("shop", "carts"), ("shop:wallets", "wallets"), ("shop:web", "web")]:
        module = ModuleType(name)
        exec((ENTRY_POINT + SERVICE).format(name=name, is_wrong=False), vars(module))  # noqa: S102
        if name == "web":
            del module.raftplug_state_machines
        plugins.register(module, name=entry_point)
    used = {}
    monkeypatch.setattr("raftplug.cli.commands.plugins.default", lambda: plugins)
    monkeypatch.setattr("raftplug.cli.commands.plugins._machine_checks", lambda *_: [])
    monkeypatch.setattr(
        "raftplug.cli.commands.plugins._service_checks",
        lambda _, url, machine, __: used.update({scheme_of(url): machine}) or [],
    )
    result = CliRunner().invoke(main, ["plugins", "check", "shop", *arguments])
    assert (result.exit_code, used) == (0, expected)


def test_check_of_a_plugin_that_is_not_installed_suggests_installing_it_beside_a_similar_name() -> None:
    result = CliRunner().invoke(main, ["plugins", "check", "raftplug-kvx"])
    assert "did you mean 'raftplug-kv'? (to check a new plugin, install it with pip first)" in result.output


def test_check_rewords_a_name_in_the_table_and_keeps_it_in_json(monkeypatch) -> None:
    name = "a tick makes progress, 1,000 things at most"
    monkeypatch.setattr("raftplug.cli.commands.plugins._machine_checks", lambda *_: [Check(name, lambda: None)])
    command = ["plugins", "check", "--machine", "kv"]
    table = CliRunner().invoke(main, command).output
    assert "tick expires due items, at most 1,000 per call" in table and "things" not in table
    assert json.loads(CliRunner().invoke(main, [*command, "--json"]).output)["checks"][0]["check"] == name


def test_check_of_an_unknown_plugin_lists_the_installed_plugins() -> None:
    result = CliRunner().invoke(main, ["plugins", "check", "no-such-plugin"])
    assert result.exit_code == 2
    assert "there is no plugin 'no-such-plugin': installed: raftplug" in result.output
    assert os.linesep not in result.output.strip()
