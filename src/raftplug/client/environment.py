"""Fills in the arguments of a client from the same environment variables and file as the `raftplug` command."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple

from raftplug.base.settings import CONFIG_VARIABLE, Settings
from raftplug.base.variables import KEY_OPTIONS, TRANSPORT_OPTIONS
from raftplug.config.config import VARIABLES, Config
from raftplug.errors import InvalidArgument
from raftplug.wire.cluster_key import KeyInput, read_key_file


class _Default(str):
    """An argument's default value: a distinct object, so that `is` can tell it from an equal explicit argument."""


DEFAULT_GROUP: Final[str] = _Default("default")
DEFAULT_PREFIX: Final[str] = _Default("raftplug")


class Arguments(NamedTuple):
    """The arguments of `Client` that the environment can supply."""

    url: list[str]
    group: str
    prefix: str
    cluster: str | None
    key: KeyInput | None
    settings: Settings


def complete(
    group: str, prefix: str, cluster: str | None, key: KeyInput | None, settings: Settings | None
) -> Arguments:
    """Fill in the `Client` arguments that a caller has left out, from environment variables and the configuration file.

    Raises:
        InvalidArgument: no transport is configured, or an environment variable or the file is invalid.
    """
    config = Config(_file())
    is_omitted = {"group": group is DEFAULT_GROUP, "prefix": prefix is DEFAULT_PREFIX, "cluster": cluster is None}
    config.refuse_misspelt(["config", *TRANSPORT_OPTIONS, *(name for name in is_omitted if is_omitted[name])])
    if not config.has("redis"):
        raise InvalidArgument(
            "give either url=, such as redis://localhost:6379, or cluster=, an open transport; "
            f"or set {VARIABLES['redis']}, or `redis` in the file that {CONFIG_VARIABLE} names"
        )
    distinct_urls = list(dict.fromkeys(config.get("redis")))
    if group is DEFAULT_GROUP and config.has("group"):
        group = config.get("group")
    if prefix is DEFAULT_PREFIX and config.has("prefix"):
        prefix = config.get("prefix")
    if cluster is None and config.has("cluster"):
        cluster = config.get("cluster")
    if key is None:
        config.refuse_misspelt(KEY_OPTIONS)
        if config.has("key_file"):
            key = read_key_file(config.get("key_file"))
    for warning in config.warnings():
        _warn(warning)
    return Arguments(distinct_urls, group, prefix, cluster, key, Settings.load() if settings is None else settings)


def as_plain(value: str) -> str:
    """Return `value` as an ordinary `str` if it is a `_Default`, the subclass that marks an omitted argument."""
    return str(value) if isinstance(value, _Default) else value


def require_default_prefix() -> None:
    """Raise InvalidArgument if the `raftplug` command would use another prefix, and therefore another cluster.

    Called for a client that has a URL but no `prefix` argument.  Either prefix could send its writes to the wrong
    cluster, so the program must choose.
    """
    # Such a client does not depend on the rest of the configuration, so an error there must not make it fail.
    config = Config(None, refuse=_ignore)
    config.refuse_misspelt(["prefix"])
    file = os.environ.get(CONFIG_VARIABLE)
    if not config.has("prefix") and file and os.path.isfile(file):  # Reading a pipe would block.
        with suppress(InvalidArgument):
            config = Config(file, refuse=_ignore)
    if config.has("prefix") and (prefix := config.get("prefix")) != DEFAULT_PREFIX:
        raise InvalidArgument(
            f"{config.origin('prefix')} is {prefix!r}, but a client with a URL would use {DEFAULT_PREFIX!r}: "
            "choose with prefix=, or leave out the URL to connect where the commands do"
        )


def _ignore(error: InvalidArgument) -> None:
    """Pass this as a `Refuse` callback to skip the invalid parts of a configuration."""


def _file() -> str | None:
    """Return the path of the configuration file that RAFTPLUG_CONFIG names, or None.

    The path is made absolute, because the file is read again later for the credentials of each new connection.
    """
    file = os.environ.get(CONFIG_VARIABLE)
    return os.path.abspath(file) if file else None


@lru_cache(64)  # A program may make a client for each request, but each warning is logged once.
def _warn(text: str) -> None:
    logging.getLogger("raftplug").warning("%s", text)
