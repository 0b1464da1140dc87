"""The manual's text, for the tests that run its examples."""

from pathlib import Path


def section(page: str, title: str = "Quick start") -> str:
    text = (Path(__file__).parents[2] / "docs" / page).read_text()
    return text.split(f"\n## {title}\n")[1].split("\n## ")[0]
