"""Loads a core for a test."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from raftplug import core as cores
from raftplug.errors import InvalidArgument


def load_core(name: str) -> SimpleNamespace:
    """The core `name`; without it the test is skipped, but under RAFTPLUG_REQUIRE_EXT=1 it fails."""
    try:
        return cores.load(name)
    except InvalidArgument as error:
        if os.environ.get("RAFTPLUG_REQUIRE_EXT") == "1":
            pytest.fail(str(error))
        pytest.skip(str(error))


other_core_is_slow = pytest.mark.parametrize(
    "core",
    [pytest.param(name, marks=() if name == cores.name else pytest.mark.slow) for name in ("python", "cython")],
    indirect=True,
)
"""For a costly test: by default it runs on this process's core, and with `-m slow` on the other."""
