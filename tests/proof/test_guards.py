"""Tests for guards.py, which mutates changed lines, finds the tests that reach them, and resumes interrupted runs."""

import runpy
import shutil
import subprocess
import sys
from importlib.util import module_from_spec
from pathlib import Path

import pytest

from guard_mutants import Switches, changed_lines, git

BALLOT = """\
class Ballot:
    votes = 0

    @property
    def is_won(self):
        return self.votes > 1

    def cast(self, term, index):
        if (term, index) >= (2, 5):
            self.votes += 1
"""
UNRELATED = "".join(f"NAME_{number} = {number}\n" for number in range(50))


@pytest.fixture
def src(tmp_path, monkeypatch):
    """Create a git repository in a new current directory, and return its `src` folder."""
    if not shutil.which("git"):
        pytest.skip("git is not installed")
    # In a git hook, these variables point to the project's repository.
    for name in git("rev-parse", "--local-env-vars").split():
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    git("init", "--quiet")
    (tmp_path / "src").mkdir()
    return tmp_path / "src"


def saved_tree():
    git("add", "--all")
    return git("write-tree").strip()


def test_only_the_edited_lines_of_a_renamed_file_are_mutated(src):
    (src / "old.py").write_text(BALLOT)
    before = saved_tree()
    git("mv", "src/old.py", "src/new.py")
    (src / "new.py").write_text(BALLOT.replace("+= 1", "+= 2"))
    (src / "other.py").write_text(UNRELATED)
    (mutant,) = Switches(changed_lines(before, ["src/new.py"])).mutants
    assert str(mutant) == "src/new.py:10 cast: `self.votes += 2` is dropped"


def test_function_moved_to_another_file_is_mutated_only_if_it_was_edited(src):
    (src / "old.py").write_text(UNRELATED + BALLOT)
    before = saved_tree()
    (src / "old.py").write_text(UNRELATED)
    (src / "new.py").write_text(BALLOT.replace("> 1", "> 2"))
    assert [mutant.function for mutant in Switches(changed_lines(before, [])).mutants] == ["is_won"]


@pytest.mark.parametrize(
    ("expression", "values"),
    [("min(1, 2)", [1, 2]), ("0 and 1 / 2", [0.5, 0]), ("1 if [] else 2", [2, 1]), ("(1, 9) < (2, 5)", [1, 0, 1])],
)
def test_mutant_counts_as_reached_only_if_it_would_change_the_value(tmp_path, expression, values):
    file = tmp_path / "rule.py"
    file.write_text(f"@staticmethod\ndef decide():\n    return {expression}\n")
    right = runpy.run_path(file)["decide"]()
    switches = Switches({str(file): {3}})
    spec = switches.find_spec("rule", [str(tmp_path)])
    spec.loader.exec_module(module := module_from_spec(spec))
    assert module.decide() == right
    for mutant, value in zip(switches.mutants, values, strict=True):
        switches.active = mutant.key
        assert module.decide() == value
        assert (mutant.key in switches.reached) == (value != right)


@pytest.mark.slow
@pytest.mark.process
def test_guards_script_reports_remaining_mutants_and_resumes_with_new_tests(src, monkeypatch):
    def search(*options):
        command = [sys.executable, Path(__file__).with_name("guards.py"), before, *options]
        return subprocess.check_output(command, text=True)

    def write_test(name, body):
        Path(f"test_{name}.py").write_text(f"from ballot import Ballot\ndef test():\n    b = Ballot()\n    {body}\n")

    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    before = saved_tree()
    (src / "ballot.py").write_text(BALLOT)
    write_test("weak", "b.cast(3, 9); assert not b.is_won")
    write_test("broken", "b.cast(3, 9); assert b.is_won")
    output = search("--minutes", "0")
    assert "7 mutants: 7 not run" in output and "not surveyed: 1 tests of test_weak.py" in output

    output = search()
    assert "7 mutants: 1 killed, 2 survived, 4 unreached" in output
    assert "survived: src/ballot.py:10 cast: `self.votes += 1` is dropped" in output
    assert "fails without a mutant: test_broken.py::test" in output

    Path("test_weak.py").unlink()
    write_test("endless", "while not b.votes: b.cast(3, 9)")
    assert "7 mutants: 3 killed, 4 unreached" in search()
