"""Finds misspelled RAFTPLUG_ variables.  Ignoring one could send data to the wrong place, or with the wrong key."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from difflib import get_close_matches
from typing import Final

from raftplug.base.settings import OPTIONS, Refuse, throw
from raftplug.errors import InvalidArgument

KEY_OPTIONS: Final = ("key_file", "cluster_key")
TRANSPORT_OPTIONS: Final = ("redis", "url", "redis_file")  # Mutually exclusive ways to name the transport.
KNOWN: Final = (*OPTIONS, "config", "cluster_key", "archive_dir")
_PREFIX: Final = "RAFTPLUG_"
_NEAR: Final = 0.85  # A name at least this similar to a known name counts as a misspelling.
# Names that people expect for the key's variables.  If there is a key, they are taken to be the program's own.
_KEY_SYNONYMS: Final = {"key": "cluster_key", "key_path": "key_file", "cluster_key_file": "key_file"}


def refuse_misspelt(names: Collection[str], environ: Mapping[str, str], has_key: bool, refuse: Refuse = throw) -> None:
    """Pass an error to `refuse` for each unknown variable that resembles the variable of one of the options `names`.

    `has_key` tells whether a cluster key or a key file is configured.
    """
    for variable in environ:
        if not variable.startswith(_PREFIX) or not environ[variable].strip():
            continue
        name = variable.removeprefix(_PREFIX).lower()
        if name in KNOWN and variable.isupper():
            continue
        if name in _KEY_SYNONYMS:
            meant = [] if has_key else [_KEY_SYNONYMS[name]]
        else:
            meant = get_close_matches(name, KNOWN, 1, _NEAR)
        if meant and meant[0] in names:
            refuse(InvalidArgument(f"unknown variable {variable}; did you mean {_PREFIX}{meant[0].upper()}?"))
