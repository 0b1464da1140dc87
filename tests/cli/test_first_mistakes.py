"""A newcomer's mistakes on the command line get errors with a remedy."""

from importlib import metadata

import pytest
from click.testing import CliRunner

from raftplug import cli
from raftplug.plugins import Plugins
from support.ports import REFUSED_URL


@pytest.mark.parametrize("command", ["propose", "read"])
@pytest.mark.parametrize("words", [["lend", "Dune"], ["['lend', 'Dune']"], ["-", "Dune"]])
def test_propose_and_read_show_an_example_if_the_request_is_not_one_json_argument(command, words):
    result = CliRunner().invoke(cli.main, [command, "--redis", REFUSED_URL, *words])
    assert result.exit_code == 2 and """such as '["deposit", "alice", 7]'""" in result.output


@pytest.mark.parametrize(("module", "is_blamed"), [("absent_package.bank", True), ("imports_absent", False)])
def test_plugin_error_mentions_pyproject_only_if_the_entry_point_module_is_missing(
    tmp_path, monkeypatch, module, is_blamed
):
    (tmp_path / "imports_absent.py").write_text("import absent_package")
    monkeypatch.syspath_prepend(tmp_path)
    entry = metadata.EntryPoint("bank", module, "raftplug")
    monkeypatch.setattr("raftplug.plugins.registry.installed", lambda report: [(entry, "bank", None)])
    errors = str(Plugins(built_in=False).load().problems())
    assert "No module named" in errors and ("pyproject.toml" in errors) == is_blamed
