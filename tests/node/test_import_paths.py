"""A state machine may be named as `module:Class`.  The tutorial's test runs one, and packages it."""

import sys

import pytest

from raftplug.errors import RaftplugError
from raftplug.plugins import Plugins


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("./bank.py:Bank", "write MODULE:CLASS"),
        ("bank:", "write MODULE:CLASS"),
        ("absent.bank:Bank", "no module 'absent.bank' in"),
        ("json:Bank", "has no class 'Bank'"),
        ("math:pi", "no class or factory"),
        ("broken_bank:Bank", "No module named 'absent'"),
    ],
)
def test_a_wrong_path_gets_an_error_that_names_the_fault(path, text, tmp_path, monkeypatch):
    (tmp_path / "broken_bank.py").write_text("import absent\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    with pytest.raises(RaftplugError, match=text):
        Plugins().machine(path)
