"""Loads the pure Python core or the compiled core for a test."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from raftplug import core as cores
from raftplug.errors import InvalidArgument


def load_core(name: str) -> SimpleNamespace:
    """Return the core `name`.  If it is missing, skip the test, or fail it under RAFTPLUG_REQUIRE_EXT=1."""
    try:
        return cores.load(name)
    except InvalidArgument as error:
        if os.environ.get("RAFTPLUG_REQUIRE_EXT") == "1":
            pytest.fail(str(error))
        pytest.skip(str(error))


def running(module):
    """Return the namespace in which a module of `classes/` runs: the extension if that is in use, else the module."""
    return cores.compiled_classes() or module


def in_python_core(function, *arguments):
    """Call a function of a test module in a new process that runs the Python core, and return its plain result."""
    program = (
        "import json, runpy, sys; a = json.load(sys.stdin); json.dump(runpy.run_path(a[0])[a[1]](*a[2:]), sys.stdout)"
    )
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "RAFTPLUG_CORE": "python"}
    order = json.dumps([function.__code__.co_filename, function.__name__, *arguments])
    done = subprocess.run([sys.executable, "-c", program], input=order, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


other_core_is_slow = pytest.mark.parametrize(
    "core",
    [pytest.param(name, marks=() if name == cores.name else pytest.mark.slow) for name in ("python", "cython")],
    indirect=True,
)
"""Decorates a costly test: by default it runs on this process's core, and with `-m slow` on the other core."""
