"""The test suite depends neither on the developer's shell environment nor on when its dependencies were installed."""

import os
import subprocess
import sys
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from support.pages import ROOT
from support.ports import REFUSED_URL

INNER_TEST = f"""
import os

def test_inner():
    assert {REFUSED_URL!r} not in os.environ.values()
    assert os.environ["RAFTPLUG_CORE"] == "python"
"""


@pytest.mark.process
def test_server_urls_in_the_shell_environment_are_hidden_from_tests(tmp_path):
    (tmp_path / "test_inner.py").write_text(INNER_TEST)
    servers = dict.fromkeys(["RAFTPLUG_REDIS", "CELERY_BROKER_URL", "http_proxy", "OF_ANOTHER_LIBRARY"], REFUSED_URL)
    shell = {**os.environ, **servers, "RAFTPLUG_CORE": "python"}
    command = [sys.executable, "-m", "pytest", "-c", ROOT / "pyproject.toml", "--rootdir", tmp_path, "test_inner.py"]
    done = subprocess.run(command, cwd=tmp_path, env=shell, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_every_dependency_has_an_upper_bound_in_the_constraints_file():
    _, *lines = (ROOT / "tests" / "constraints.txt").read_text().splitlines()
    ceilings = [Requirement(line) for line in lines]
    assert {bound.operator for each in ceilings for bound in each.specifier} == {"<="}

    files = [ROOT / "pyproject.toml", *ROOT.glob("plugins/*/pyproject.toml")]
    projects = [tomllib.loads(file.read_text())["project"] for file in files]
    groups = [*projects[0]["optional-dependencies"].values(), *(project["dependencies"] for project in projects)]
    required = {canonicalize_name(Requirement(line).name) for group in groups for line in group}
    own = {project["name"] for project in projects}
    assert required - own <= {each.name for each in ceilings}, "run .ci/constrain"
