"""Builds the shell command that recompiles raftplug from the source that it was installed from."""

from __future__ import annotations

import json
import shlex
import sys
from importlib import metadata


def reinstall_command() -> str:
    """Return a POSIX shell command that reinstalls raftplug without the wheel cache, and fails if compiling fails."""
    installer = [sys.executable, "-m", "pip", "install"]
    if _recorded("INSTALLER") == "uv":  # uv's environments have no pip.
        installer = ["uv", "pip", "install", "--python", sys.executable]
    flags = ["--force-reinstall", "--no-deps", "--no-cache-dir"]
    return "RAFTPLUG_REQUIRE_EXT=1 " + shlex.join([*installer, *flags, *(source() or ["."])])


def source() -> list[str]:
    """Return the pip arguments for the source recorded under PEP 610; empty for a wheel or an unknown source."""
    try:
        origin = json.loads(_recorded("direct_url.json"))
    except ValueError:
        return []
    match origin:
        case {"url": str(url), "vcs_info": {"vcs": str(system), "commit_id": str(commit)}}:
            folder = f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else ""
            return [f"{system}+{url}@{commit}{folder}"]
        case {"url": str(url), "dir_info": {"editable": True}}:
            return ["-e", url]
        case {"url": str(url)} if not url.endswith(".whl"):
            return [url]
    return []


def _recorded(file: str) -> str:
    try:
        return (metadata.distribution("raftplug").read_text(file) or "").strip()
    except metadata.PackageNotFoundError:
        return ""
