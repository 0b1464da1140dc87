"""Prints what the packages of this repository and their users' extras require of other projects."""

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]

for file in [ROOT / "pyproject.toml", *ROOT.glob("plugins/*/pyproject.toml")]:
    project = tomllib.loads(file.read_text())["project"]
    groups = {"": project["dependencies"], **project.get("optional-dependencies", {})}
    for name in groups.keys() - {"test", "docs", "bench", "mutation"}:
        print(*(each for each in groups[name] if not each.startswith("raftplug")), sep="\n")
