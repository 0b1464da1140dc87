"""Summarizes and saves the benchmark scripts' results."""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raftplug.bench.record import machine


def spread(values: list[float]) -> list[float]:
    """Lowest, median and highest."""
    return [round(value, 3) for value in (min(values), statistics.median(values), max(values))]


def write(file: Path | None, figures: Mapping[str, Any]) -> None:
    """Write figures as JSON, with a description of the host.  Does nothing if no file is given."""
    if file is not None:
        file.write_text(json.dumps({"machine": machine(), **figures}, indent=2) + "\n")
