"""Resolves relative paths in a configuration file's URLs and state machine options against that file's directory.

This is called *anchoring*.  A plugin declares which of its options are paths in the `path_options` attribute of its
factory or service.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection
from typing import Any, Final, Literal
from urllib.parse import quote, unquote, unquote_plus

from raftplug import urls
from raftplug.errors import InvalidArgument, RaftplugError

LOCATION: Final = "://"
"""An item of `path_options` that declares the URL's part between the scheme and the query to be a path."""
_ALWAYS: Final = re.compile(r"tokens|certificate|key|clients|\w*ssl_(?:ca_certs|ca_path|certfile|keyfile)")
_OF_REDIS: Final = ("path", "ssl_ca_certs", "ssl_ca_path", "ssl_certfile", "ssl_keyfile")
_NEVER: Final = ("group", "advertise")
_LIKE_FILE: Final = re.compile(r"(?:file|path)=|=.*[./]")
_PARTS: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*://(?:[^/?]*@)?)([^?]*)(.*)", re.DOTALL)
_OPTION: Final = re.compile(r"(?<=[?&])([^?&=]+)=([^&]+)")
Kind = Literal["transport", "service", "machine"]


class Anchor:
    """Resolves relative paths against the directory of the file that contains them.

    Args:
        file: the file's path.  Symbolic links are not resolved, because Kubernetes updates a mounted secret by
            replacing a link.
    """

    def __init__(self, file: str) -> None:
        self._file = file

    def path(self, path: str) -> str:
        """Return the absolute form of a path that appears in the file."""
        if "\0" in path:
            raise InvalidArgument("a path contains a NUL character")
        return os.path.join(os.path.dirname(os.path.abspath(self._file)), os.path.expanduser(path))

    def url(self, url: str, kind: Kind) -> str:
        """Return a transport or service URL with its paths made absolute."""
        parts = _PARTS.fullmatch(url)
        if parts is None:
            return url
        head, location, query = parts.groups()
        scheme = urls.scheme_of(url)
        declared = _OF_REDIS if scheme in urls.REDIS_SCHEMES else _declared(kind, scheme)

        def anchored(found: re.Match[str]) -> str:
            name, value = found[1], unquote_plus(found[2], errors="surrogateescape")
            if _ALWAYS.fullmatch(name):
                return f"{name}={_quoted(self.path(value))}"
            is_path = self._seems_path(name, found[2], value) if declared is None else name in declared
            path = self.path(value) if is_path else value
            return found[0] if path == value else f"{name}={_quoted(path)}"

        return head + self._location(location, scheme, declared or ()) + _OPTION.sub(anchored, query)

    def machine_option(self, machine: str, name: str, value: Any) -> Any:
        """Return a state machine option's value, with paths made absolute if the option is in its `path_options`.

        The value may be a single path or a list of paths.
        """
        if isinstance(value, list):
            return [self.machine_option(machine, name, each) for each in value]
        is_path = isinstance(value, str) and value and name in (_declared("machine", machine) or ())
        return self.path(value) if is_path else value

    def _location(self, location: str, scheme: str, declared: Collection[str]) -> str:
        """Return `location`, the part of a URL between "://" and "?", made absolute if it is a relative path.

        It counts as a path if its first component is `.` or `..`, or if `declared`, the plugin's `path_options`,
        contains `LOCATION`.  In a Unix socket URL, it is also a path if it has only one component (`redis.sock`), or
        starts with an existing directory (`run/redis.sock`).  Neither of those two rules applies to `localhost`.
        """
        path = unquote(location, errors="surrogateescape")
        first, _, rest = path.partition("/")
        is_path = first in (".", "..") or LOCATION in declared
        if scheme.endswith("unix") and first != "localhost":  # In unix://HOST/PATH the host is ignored.
            is_path |= not rest or os.path.isdir(self.path(first))
        return _quoted(self.path(path)) if first and is_path else location

    def _seems_path(self, name: str, written: str, value: str) -> bool:
        """Guess whether the URL option `name` is a path, for a plugin that does not declare which of its options are.

        `written` is the value as it appears in the URL, and `value` is its percent-decoded form.
        """
        if name in _NEVER or "\0" in value:
            return False
        is_file = bool(_LIKE_FILE.search(f"{name}={value}")) and os.path.isfile(self.path(value))
        return is_file or written.startswith(("./", "../"))


def _quoted(path: str) -> str:
    return quote(os.fsencode(path))


def _declared(kind: Kind, name: str) -> Collection[str] | None:
    """Return the names of the options that a plugin declares to be paths, in its `path_options` attribute.

    The plugin is the transport, service or state machine `name`.  Return None if it is not installed, or does not
    have the attribute.
    """
    from raftplug.plugins import default

    plugins = default()
    find = {"transport": plugins.transport_factory, "service": plugins.service, "machine": plugins.machine_factory}
    with contextlib.suppress(RaftplugError):
        names = getattr(find[kind](name), "path_options", None)
        if isinstance(names, str | tuple | list | set | frozenset):
            return (names,) if isinstance(names, str) else names
    return None
