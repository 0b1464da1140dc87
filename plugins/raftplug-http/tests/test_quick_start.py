"""The shell examples of docs/http.md run, and print what their comments show."""

import re
import shutil
from pathlib import Path

import pytest

from support.dev import dev
from support.manual import shown_output

PAGE = Path(__file__).parents[3] / "docs/http.md"


@pytest.mark.process
@pytest.mark.server
@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
@pytest.mark.slow
@pytest.mark.every_commit
def test_shell_examples_of_the_http_guide_print_the_documented_output():
    with dev() as cluster:
        script = "".join(re.findall(r"(?s)```sh\n(.*?)```", PAGE.read_text()))
        printed, shown = cluster.shell(script), shown_output(PAGE.read_text())
        assert shown and all(text in printed for text in shown) and '"error"' not in printed, printed
