"""Prints what the packages of this repository require of other projects, with their users' extras.

It adds the libraries that raftplug works with if an application brings them, in the versions that the tests name.
"""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
DEVELOPERS_EXTRAS = {"test", "test-slow", "lint", "docs", "bench", "mutation"}
SUPPORTED = {"alembic", "attrs", "flask", "gevent", "pydantic", "tenacity", "wrapt"}


def name_of(requirement: str) -> str:
    return re.split(r"[^\w-]", requirement)[0]


for file in [ROOT / "pyproject.toml", *ROOT.glob("plugins/*/pyproject.toml")]:
    project = tomllib.loads(file.read_text())["project"]
    groups = {"": project["dependencies"], **project.get("optional-dependencies", {})}
    for group, requirements in groups.items():
        for requirement in requirements:
            name = name_of(requirement)
            if name in SUPPORTED or not (group in DEVELOPERS_EXTRAS or name.startswith("raftplug")):
                print(requirement)
