"""The scripts of `.ci/long` run rarely, so a broken import would go unnoticed."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LONG = ROOT / ".ci" / "long"
SCRIPTS = re.findall(r"^((?:tests|plugins)/\S+\.py)", LONG.read_text(), re.MULTILINE) if LONG.exists() else []


@pytest.mark.slow
@pytest.mark.parametrize("script", sorted(set(SCRIPTS)))
def test_each_script_of_the_long_ci_runs_can_be_imported(script):
    path = ROOT / script
    program = f"import sys; sys.path[0] = sys.argv[1]; import {path.stem}"
    done = subprocess.run([sys.executable, "-c", program, path.parent], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(not LONG.exists(), reason="an sdist has no CI scripts")
def test_each_test_file_that_the_long_ci_runs_name_exists():
    text = LONG.read_text() + LONG.with_name("pythons").read_text()
    files = re.findall(r"(?:tests|plugins)/[\w/-]+\.py", text)
    assert files and [file for file in files if not (ROOT / file).exists()] == []
