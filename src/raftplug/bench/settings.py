"""The settings of the nodes and clients that a benchmark starts."""

from __future__ import annotations

import os
from dataclasses import asdict
from typing import Final

from raftplug.base.settings import CONFIG_VARIABLE, Settings

# These name a deployment's files.  In particular, a benchmark must not write into its archive.
_IGNORED: Final = (CONFIG_VARIABLE, "RAFTPLUG_ARCHIVE_DIR")


def bench_settings() -> Settings:
    """Return the settings in the environment.  Raises InvalidArgument if one is invalid."""
    return Settings.load(environ={name: text for name, text in os.environ.items() if name.upper() not in _IGNORED})


def changed_settings() -> dict[str, object]:
    """Return those of `bench_settings` that differ from their defaults."""
    defaults = asdict(Settings())
    return {name: value for name, value in asdict(bench_settings()).items() if value != defaults[name]}
