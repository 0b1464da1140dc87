"""The programs in examples/ do what their READMEs say."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.slow]

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.every_commit
def test_calculator_example_keeps_its_sum_when_the_leader_stops() -> None:
    command = [sys.executable, EXAMPLES / "calculator/calculator.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    assert done.stdout == "[5, 5, 5]\n[42, 42]\n"
    assert done.stdout in (EXAMPLES / "calculator/README.md").read_text()
