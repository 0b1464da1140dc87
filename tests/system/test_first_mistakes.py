"""A newcomer's mistakes on the command line get errors with a remedy."""

from importlib import metadata

import pytest
from click.testing import CliRunner

from raftplug import cli
from raftplug.plugins import Plugins
from support.ports import REFUSED_URL


@pytest.mark.parametrize("command", ["propose", "read"])
@pytest.mark.parametrize("words", [["lend", "Dune"], ["['lend', 'Dune']"], ["-", "Dune"]])
def test_a_request_that_is_not_one_word_of_json_gets_an_example(command, words):
    result = CliRunner().invoke(cli.main, [command, "--redis", REFUSED_URL, *words])
    assert result.exit_code == 2 and """such as '["deposit", "alice", 7]'""" in result.output


@pytest.mark.parametrize(("module", "is_blamed"), [("absent_package.bank", True), ("imports_absent", False)])
def test_an_entry_point_is_blamed_only_if_its_own_module_is_missing(tmp_path, monkeypatch, module, is_blamed):
    (tmp_path / "imports_absent.py").write_text("import absent_package")
    monkeypatch.syspath_prepend(tmp_path)
    entry = metadata.EntryPoint("bank", module, "raftplug")
    monkeypatch.setattr("raftplug.plugins.registry.installed", lambda report: [(entry, "bank", None)])
    errors = str(Plugins(built_in=False).load().problems())
    assert "No module named" in errors and ("pyproject.toml" in errors) == is_blamed
