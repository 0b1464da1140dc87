"""Keeps the passwords in raftplug's URLs out of `celery report` and `celery inspect conf`.

Celery hides a password only in the login part of a few settings.  A raftplug URL can also have one in its query string,
and can be given as the transport option `url`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import wraps
from typing import Any, Final

from celery.app import utils

from raftplug.kit.internals import are_unchanged
from raftplug_queue.celery.options import without_secrets

_SETTINGS: Final = re.compile(r"(^url|broker_(read_|write_)?url|result_backend)$", re.IGNORECASE)


def install() -> None:
    """Patch the two functions with which Celery shows its settings."""
    sanitizer = "sanitize_url" if hasattr(utils, "sanitize_url") else "maybe_sanitize_url"  # Celery has renamed it.
    needed = "filter_hidden_settings(conf)", f"{sanitizer}(url)"
    if not are_unchanged(utils.__name__, *needed, otherwise="`celery report` may show passwords"):
        return
    original_filter, original_sanitize = utils.filter_hidden_settings, getattr(utils, sanitizer)

    @wraps(original_filter)
    def filter_hidden_settings(conf: Mapping[Any, Any]) -> Any:
        """Celery also calls this for each nested mapping, such as the transport options."""
        hidden = {name: _hidden(value) for name, value in conf.items() if _has_servers(name, value)}
        shown = original_filter({name: value for name, value in conf.items() if name not in hidden}) | hidden
        return {name: shown[name] for name in conf}

    @wraps(original_sanitize)
    def sanitize(url: Any, *arguments: Any, **options: Any) -> Any:
        return _hidden(url) if _has_servers("result_backend", url) else original_sanitize(url, *arguments, **options)

    utils.filter_hidden_settings = filter_hidden_settings
    setattr(utils, sanitizer, sanitize)


def _has_servers(name: object, value: object) -> bool:
    """Return whether a setting or transport option names the servers of a raftplug broker or backend."""
    if not _SETTINGS.search(str(name)):
        return False
    if isinstance(value, list | tuple):
        return any(_has_servers(name, each) for each in value)
    if not isinstance(value, str) or "://" not in value:
        return False
    # With `broker_transport`, even a plain Redis URL can be raftplug's.
    is_redis_with_secret = bool(re.match(r"(redis|valkey|unix|socket|sentinel).*password=", value))
    return name == "url" or value.startswith("raftplug") or is_redis_with_secret


def _hidden(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return list(map(_hidden, value))
    return ";".join(map(without_secrets, re.split(r";(?=[\w+]+://)", value))) if isinstance(value, str) else value
