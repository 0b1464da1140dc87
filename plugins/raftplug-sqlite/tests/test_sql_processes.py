"""The quick starts and the bank, on real processes."""

import re
from pathlib import Path

import pytest
import sql_bank

from support.dev import dev

pytestmark = pytest.mark.process


def test_the_python_quick_starts_run_as_printed(tmp_path):
    with dev("--nodes", "1") as running:
        text = running.localized((Path(__file__).parents[1] / "README.md").read_text())
        blocks = re.findall(r"(?ms)^### (?:DB-API|SQLAlchemy)\n\n```python\n(.*?)^```$", text)
        (tmp_path / "start.py").write_text("\n".join(blocks))
        assert "[(1, 'hello')]\n['Oslo']\n" in running.shell("python start.py", tmp_path)


@pytest.mark.slow
def test_every_acknowledged_transfer_is_there_once():
    assert sql_bank.run(0)["acknowledged"] > 20
