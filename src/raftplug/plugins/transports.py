"""Provides the built-in transports as a plugin, and opens any transport without leaking its password in errors."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Container
from typing import Any, Final
from urllib.parse import unquote

from raftplug import hooks, urls
from raftplug.base.settings import Settings
from raftplug.errors import InvalidArgument, RaftplugError, TransportError
from raftplug.inspection.faults import located
from raftplug.inspection.foreign import is_interrupt, trace_of, type_name
from raftplug.plugins.manager import Record
from raftplug.runtime.reserved_stdout import plugin_call
from raftplug.transport.message_size import room_in_messages

_TELLING: Final = 4  # A secret shorter than this is redacted only where it appears as a whole word.


class BuiltIn:
    """The transports that come with raftplug."""

    @hooks.hookimpl
    def raftplug_clusters(self) -> dict[str, Callable[..., Any]]:
        return {"memory": _open_memory, **dict.fromkeys(urls.REDIS_SCHEMES, _open_redis)}


def _open_redis(url: str, **options: Any) -> Any:
    from raftplug.transport.redis.streams import RedisStreams  # Imported lazily: redis-py takes 100 ms to load.

    return RedisStreams(url, **options)


def _open_memory(url: str, **options: Any) -> Any:
    from raftplug.transport.memory import open_memory

    return open_memory(url, **options)


def _check_redis(url: str, *, prefix: str, **options: Any) -> None:
    from raftplug.transport.redis import validation

    validation.check_url(url)
    validation.check_prefix(prefix)


def _check_memory(url: str, **options: Any) -> None:
    from raftplug.transport.memory import hub_name

    hub_name(url)


vars(_open_redis).update(check_url=_check_redis)
vars(_open_memory).update(check_url=_check_memory)


def open_checked(plugin: Record, factory: Callable[..., Any], scheme: str, url: str, options: dict[str, Any]) -> Any:
    """Call a transport's factory, and validate the result.  Raises the same errors as `Plugins.open_cluster`."""
    try:
        with plugin_call:
            cluster = factory(url, **options)
    except BaseException as error:
        if is_interrupt(error):
            raise
        if isinstance(error, InvalidArgument) and isinstance(plugin.plugin, BuiltIn):
            raise  # The built-in transports never quote secrets in these errors.
        # A logged traceback, including its chained causes, may reveal the URL's secrets.  If so, hide this error.
        trace = trace_of(error, sys.maxsize)
        public = _public_options(factory)
        tells = trace != without_secrets(trace, url, public)
        if isinstance(error, RaftplugError) and not tells:
            raise
        text = f"plugin {plugin.name} cannot open {scheme}://…: {without_secrets(located(error), url, public)}"
        refusal = InvalidArgument(text) if isinstance(error, InvalidArgument) else TransportError(text)
        if isinstance(error, TransportError):
            vars(refusal).update(may_pass=error.may_pass)
        raise refusal from (None if tells else error)
    for method in ("send_message", "receive_messages"):
        if not callable(getattr(cluster, method, None)):
            kind = type_name(cluster)
            raise TransportError(f"plugin {plugin.name}: the {scheme}:// transport {kind} has no method {method}")
    if isinstance(options.get("settings"), Settings):
        try:
            room_in_messages(cluster, options["settings"])
        except InvalidArgument:
            cluster.close()
            raise
    return cluster


def _public_options(factory: Callable[..., Any]) -> Container[str]:
    """Return the URL options whose values a transport's factory declares to be no secret, such as an address."""
    names = getattr(factory, "public_options", ())
    return names if isinstance(names, tuple | list | set | frozenset) else [names]


def without_secrets(text: str, url: str, public: Container[str] = ()) -> str:
    """Redact the secrets of `url` from `text`: the password (encoded or decoded), its parts, and the query values.

    The values of the URL options that are named in `public` are not secrets.
    """
    scheme, _, rest = url.partition("://")
    text = text.replace(url, f"{scheme}://…")
    user = rest.rpartition("@")[0]
    password = user.partition(":")[2] or user
    pairs = [pair.partition("=") for pair in rest.partition("?")[2].split("&")]
    values = [value for name, _, value in pairs if name not in public]
    secrets = {user, password, *re.split("[:@/?#]", password), *values}
    for secret in sorted(secrets | set(map(unquote, secrets)), key=len, reverse=True):
        if len(secret) >= _TELLING:
            text = text.replace(secret, "…")
        elif secret:
            text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", "…", text)
    return text
