"""The manual's text, for the tests that run its examples."""

import re
from pathlib import Path


def shown_output(text: str) -> list[str]:
    """Return the lines that a text shows as the output of its shell blocks."""
    return "".join(re.findall(r"(?s)The output (?:is|includes):\n\n```text\n(.*?)```", text)).splitlines()


def section(page: str, title: str = "Quick start") -> str:
    text = (Path(__file__).parents[2] / "docs" / page).read_text()
    return text.split(f"\n## {title}\n")[1].split("\n## ")[0]
