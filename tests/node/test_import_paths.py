"""A state machine may be named as `module:Class`.  The tutorial's test runs one, and packages it."""

import sys

import pytest

from raftplug.errors import RaftplugError
from raftplug.plugins import Plugins

BOOK = """
import raftplug

class OrderBook(raftplug.Replicated):
    def __init__(self, symbol, depth=1):
        self.symbol = symbol
"""


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("./bank.py:Bank", "write MODULE:CLASS"),
        ("bank:", "write MODULE:CLASS"),
        ("absent.bank:Bank", "no module 'absent.bank' in"),
        ("json:Bank", "has no class 'Bank'"),
        ("book", "installed: none; .*MODULE:CLASS"),
        ("book.OrderBook", "installed: none; .*MODULE:CLASS"),
        ("absent.py:Bank", "omit the .py"),
        ("absent.bank:Bank", "directory that has absent.bank.py"),
        ("own_book:Orderbook", "did you mean 'OrderBook'"),
        ("select:OrderBook", "select.py is shadowed by the standard library.*rename"),
        ("queue:Queue", "queue.py is shadowed by the standard library"),
        ("email.book:OrderBook", "book.py is shadowed .*rename your 'email'"),
        ("click:OrderBook", "click.py is shadowed by <module"),
        ("own_app.own_book:OrderBook", "it is in .*; run the command there"),
        ("own_book:OrderBook", "TypeError.*no value for symbol: write a default"),
        ("math:pi", "no class or factory"),
        ("broken_bank:Bank", "No module named 'absent'"),
    ],
)
def test_wrong_state_machine_import_path_raises_an_error_that_names_the_mistake(path, text, tmp_path, monkeypatch):
    directory = tmp_path / "own_app"
    (directory / "email").mkdir(parents=True)
    (directory / "broken_bank.py").write_text("import absent\n")
    for module in ("own_book", "select", "queue", "click", "email/book"):
        (directory / f"{module}.py").write_text(BOOK)
    monkeypatch.chdir(directory)
    sys.modules.pop("own_book", None)
    monkeypatch.setattr(sys, "path", [place for place in sys.path if place])
    with pytest.raises(RaftplugError, match=text):
        Plugins().machine(path)
