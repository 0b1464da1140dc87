"""The shell examples of the README and of docs/http.md run, and print what their comments show."""

import re
import shutil
from pathlib import Path

import pytest

from support.dev import dev

PACKAGE = Path(__file__).parents[1]


@pytest.mark.process
@pytest.mark.server
@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
@pytest.mark.slow
def test_the_examples_run_as_printed():
    with dev() as cluster:
        for page in (PACKAGE / "README.md", PACKAGE.parents[1] / "docs/http.md"):
            script = "".join(re.findall(r"(?s)```sh\n(.*?)```", page.read_text()))
            printed, shown = cluster.shell(script), re.findall(r"(?m)^curl .* # (.*)", script)
            assert shown and all(text in printed for text in shown) and '"error"' not in printed, printed
