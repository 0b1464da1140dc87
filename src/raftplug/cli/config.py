"""The configuration that commands share with clients, and the environment for the processes that commands start."""

from __future__ import annotations

from collections.abc import Mapping

from raftplug.base.settings import CONFIG_VARIABLE
from raftplug.config.config import VARIABLES as VARIABLES
from raftplug.config.config import Config as Config


def without_deployment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a throwaway node, without the variables that configure a real deployment."""
    dropped = {CONFIG_VARIABLE, "RAFTPLUG_ARCHIVE_DIR", *VARIABLES.values()} - {VARIABLES["redis"], VARIABLES["core"]}
    return {name: value for name, value in environ.items() if name not in dropped}
