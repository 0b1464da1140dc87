"""Reads options for commands and clients from the environment and the configuration file's [raftplug] table.

`${...}` references in a value are expanded only when that value is requested, so a client does not need the environment
variables and secrets that only nodes use.  Error messages never quote a value that may be a secret.
"""

from __future__ import annotations

import copy
import logging
import os
import re
import shlex
import socket
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import quote

from raftplug import reading, urls
from raftplug.base import variables
from raftplug.base.ids import check_group, parse_id
from raftplug.base.setting_kinds import check_directory
from raftplug.base.settings import CONFIG_VARIABLE, OPTIONS, Refuse, Settings, read_table, throw
from raftplug.base.variables import TRANSPORT_OPTIONS
from raftplug.config.paths import Anchor, Kind
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short
from raftplug.wire import cluster_key

VARIABLES: Final = {name: f"RAFTPLUG_{name.upper()}" for name in OPTIONS}
_SECRET_BYTES: Final = 64 << 10
_REFERENCE: Final = re.compile(r"\$\$\{|\$\{([^{}]*)(\}?)")
_BARE: Final = re.compile(r"(?<!\$)\$([A-Za-z_]\w*)")
_BETWEEN_URLS: Final = re.compile(r"(?<![\s,])[\s,]+(?=[A-Za-z][A-Za-z0-9+.-]*://)")  # A URL may contain commas.


class Config:
    """The options from environment variables and, with lower precedence, from a configuration file.

    An empty environment variable counts as unset.

    Args:
        refuse: called with each error after which the rest of the file can still be read.
        warn: whether to log a warning for each key in another table of the file that may be a misplaced setting.

    Raises:
        InvalidArgument: the file is invalid.  The methods raise it for an invalid value.
    """

    def __init__(
        self, file: str | None, environ: Mapping[str, str] = os.environ, refuse: Refuse = throw, warn: bool = False
    ) -> None:
        self._file = file
        self._environ = environ
        self._is_rereading = False
        self._secret_files: dict[str, None] = {}
        self._logged: deque[str] = deque(maxlen=4)
        self.table = {} if file is None else read_table(file, warn=warn, refuse=refuse)
        """The file's [raftplug] table."""
        self._warnings: dict[str, None] = {}
        self._anchor = Anchor(file or "")
        self._variables = {name: text for name, each in VARIABLES.items() if (text := environ.get(each, "").strip())}
        self.id: object = None
        """The value of --id.  When `${id}` is expanded, it takes precedence over the configured id."""
        self._choose_transport(refuse)
        if cluster_key.VARIABLE in environ:
            self.table.pop("key_file", None)
        if "groups" in self._variables:
            self.table.pop("group", None)

    def has(self, name: str) -> bool:
        """Return whether an option is set, or can be derived from a related option (`redis` from `redis_file`)."""
        names = (
            TRANSPORT_OPTIONS if name == "redis" else ("group", "groups") if name in ("group", "groups") else (name,)
        )
        return any(map(self._is_set, names))

    def get(self, name: str) -> Any:
        """Return an option's value as the command line would give it; a list for a repeatable option.

        Call this only if `has(name)` is true.
        """
        if name == "key_file" and cluster_key.VARIABLE in self._environ:
            raise InvalidArgument(cluster_key.NOT_BOTH)
        if name not in ("redis", "url") or self._spelt(name) in self._variables:
            return self._get(name)
        self._secret_files = {}
        return list(map(self._rereadable, self._get(name)))

    def _rereadable(self, text: str) -> str:
        """Wrap a Redis URL so that the transport can reread its credentials from the files that they came from."""
        if urls.scheme_of(text) not in urls.REDIS_SCHEMES:
            return text
        url = urls.FromFiles(text)
        url.reread, url.accepted = self._reread, {}
        url.files = " or ".join(self._secret_files) or str(self._file)
        return url

    def _reread(self) -> Iterator[str]:
        """Yield the transport's URLs again, with the secret files reread.

        The URLs from the configuration file as it is now come first.  Because that file may have become invalid, the
        URLs from the configuration that was loaded at startup follow.
        """
        configs = [copy.copy(self)]
        if self._file is not None and os.path.isfile(self._file):
            with self._tolerating():
                configs.insert(0, Config(self._file, self._environ))
        for config in configs:
            config.id, config._is_rereading, config._secret_files = self.id, True, {}
            with self._tolerating():
                yield from config._get("redis") if config.has("redis") else ()

    @contextmanager
    def _tolerating(self) -> Iterator[None]:
        try:
            yield
        except InvalidArgument as error:
            if str(error) not in self._logged:
                self._logged.append(str(error))
                logging.getLogger("raftplug").warning("cannot read the Redis credentials again: %s", error)

    def _secret(self, path: str, what: str) -> str:
        """Read a file that holds a secret, and remember its path.  `what` describes the file in error messages."""
        self._secret_files[path] = None
        # When credentials are reread, reject anything but a regular file: reading a pipe again would block.
        if self._is_rereading and os.path.exists(path) and not os.path.isfile(path):
            raise InvalidArgument(f"{what} {path} is not a regular file")
        return reading.read_text(path, what, max_bytes=_SECRET_BYTES)

    def _get(self, name: str) -> Any:
        name = self._spelt(name)
        if self._is_set(name):
            with self._naming(name):
                return self._read(name)
        if name == "redis":
            file = self.get("redis_file")
            text = re.sub(r"(?m)^[ \t]*#.*", "", self._secret(file, "redis_file"))
            return [Anchor(file).url(url, "transport") for url in _urls(text)]
        if name == "groups":
            return [self.get("group")]
        groups = self.group_names()
        return "default" if "default" in groups else groups[0]

    def archive_dir(self) -> str:
        """Return the `archive_dir` setting with each `${...}` expanded; empty if log archiving is off."""
        return self.expanded_archive_dir(Settings.load(self._file, self._environ))

    def expanded_archive_dir(self, settings: Settings) -> str:
        """Like `archive_dir`, for `settings` that have already been loaded from this configuration."""
        path = os.fspath(settings.archive_dir)
        if "${" not in path or self._environ.get("RAFTPLUG_ARCHIVE_DIR", "").strip():
            return path
        with self._naming("archive_dir"):
            path = self._expand(self.table["archive_dir"], "archive_dir")
            check_directory(path)
            return self._anchor.path(path)

    def group_names(self) -> list[str]:
        """Return the names of the configured groups, without their `=machine` suffixes."""
        return [each.partition("=")[0] for each in self.get("groups")] if self.has("groups") else []

    def options_of(self, group: str, machine: str) -> dict[str, Any]:
        """Return the options that the file sets for a group's state machine.  Values keep their TOML types."""
        groups = self.table.get("groups")
        entry = groups.get(group) if isinstance(groups, dict) else None
        with self._naming(f"groups.{group}.options"):
            options = {} if entry is None else self._expand_all(_group(group, entry)[1])
            return {name: self._anchor.machine_option(machine, name, value) for name, value in options.items()}

    def anchored_options(self, machine: str, options: Mapping[str, str]) -> dict[str, str]:
        """Return a state machine's `options` with relative paths resolved against the configuration file's directory.

        `options` were parsed from the `machine_options` option.  If an environment variable supplied that option, they
        are returned unchanged.
        """
        if "machine_options" in self._variables:
            return dict(options)
        with self._naming("machine_options"):
            return {name: self._anchor.machine_option(machine, name, value) for name, value in options.items()}

    def warnings(self) -> Iterator[str]:
        """Yield and clear the warnings about the values that were read since the last call."""
        yield from list(self._warnings)
        self._warnings.clear()

    def origin(self, name: str) -> str:
        """Return where an option is set, for messages: the environment variable, or the file and key."""
        name = self._spelt(name)
        return VARIABLES[name] if name in self._variables else f"{self._file}: {name}"

    def refuse_misspelt(self, names: Collection[str] = variables.KNOWN, refuse: Refuse = throw) -> None:
        """Pass an error to `refuse` for each unknown RAFTPLUG_ variable that resembles the variable of one of `names`.

        A variable that the file refers to is the operator's own.
        """
        referred = re.findall(r"\$\{(\w+)", str(self.table))
        others = {variable: self._environ[variable] for variable in self._environ if variable not in referred}
        has_key = self.has("key_file") or cluster_key.VARIABLE in self._environ
        variables.refuse_misspelt(names, others, has_key, refuse)

    def _is_set(self, name: str) -> bool:
        return name in self._variables or name in self.table

    def _spelt(self, name: str) -> str:
        """Return the name under which an option is set: `url` is an alias of `redis`."""
        return "url" if name == "redis" and self._is_set("url") else name

    def _choose_transport(self, refuse: Refuse) -> None:
        """Ensure that only one of the options `redis`, `url` and `redis_file` names the transport.

        If any of them is set in the environment, all three are ignored in the file.  If two remain, `refuse` is called
        with an error.
        """
        if any(name in self._variables for name in TRANSPORT_OPTIONS):
            self.table = {name: value for name, value in self.table.items() if name not in TRANSPORT_OPTIONS}
        if len(names := list(filter(self._is_set, TRANSPORT_OPTIONS))) > 1:
            refuse(InvalidArgument(f"{self.origin(names[1])}: set {names[0]} or {names[1]}, not both"))

    @contextmanager
    def _naming(self, name: str) -> Iterator[None]:
        """Prefix any InvalidArgument raised in the block with the place where the option is set."""
        try:
            yield
        except InvalidArgument as error:
            raise InvalidArgument(f"{self.origin(name)}: {error}") from None

    def _read(self, name: str) -> Any:
        kind, is_file = OPTIONS[name], name not in self._variables
        value = self.table[name] if is_file else self._variables[name]
        if name == "groups" and isinstance(value, dict):
            value = [f"{group}={_group(group, entry)[0]}".removesuffix("=") for group, entry in value.items()]
        is_list = isinstance(value, list) and kind in ("names", "urls", "words")
        texts = [_text(each, kind) for each in (value if is_list else [value])]
        if is_file:
            texts = [self._expand(text, name) for text in texts]
        if kind == "urls":
            plugin: Kind = "service" if name == "serve" else "transport"
            return [self._anchor.url(url, plugin) if is_file else url for text in texts for url in _urls(text)]
        if kind == "words":
            try:
                return texts if is_list else shlex.split(texts[0])
            except ValueError as error:
                raise InvalidArgument(str(error).lower()) from None
        if kind == "names":
            texts = re.findall(r"[^\s,]+", " ".join(texts))
        if name in ("id", "peers"):
            ids = tuple(map(parse_id, texts))
            return ids if name == "peers" else ids[0]
        if not (texts and texts[0]):
            raise InvalidArgument("the value is empty")
        if name == "data_dir":
            check_directory(texts[0])
        if kind == "path":
            return self._anchor.path(texts[0]) if is_file else os.path.expanduser(texts[0])
        return reading.boolean(texts[0]) if kind == "flag" else texts if kind == "names" else texts[0]

    def _expand_all(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {name: self._expand_all(each) for name, each in value.items()}
        if isinstance(value, list):
            return [self._expand_all(each) for each in value]
        return self._expand(value, "groups") if isinstance(value, str) else value

    def _expand(self, text: str, option: str) -> str:
        """Replace each `${...}` reference in `text`, the value of `option`.  The result is not expanded again.

        A reference names an environment variable, a secret file, the host name or the node id.  `$${` stands for a
        literal `${`.  In a URL, a value that lands in the credentials or the query is percent-encoded.
        """

        def replace(found: re.Match[str]) -> str:
            if found[1] is None:
                return "${"
            if not found[2]:
                raise InvalidArgument("${ is not closed; write $${ for these two characters")
            value = self._referred(found[1], option)
            is_data = "?" in text[: found.start()] or re.match(r"[^/]*@", _REFERENCE.sub("", text[found.end() :]))
            return quote(os.fsencode(value), "") if OPTIONS.get(option) == "urls" and is_data else value

        if OPTIONS.get(option) != "urls":  # A password in a URL may contain anything.
            self._check_bare_references(text, option)
        return _REFERENCE.sub(replace, text)

    def _check_bare_references(self, text: str, option: str) -> None:
        """Warn about each `$NAME` without braces, or refuse it where all environments would share the literal name."""
        for name in _BARE.findall(text):
            has_value = name in ("id", "hostname") or name in self._environ
            if option in ("prefix", "cluster") and (has_value or name.isupper()):
                raise InvalidArgument(
                    f"${name} would be taken literally: write ${{{name}}}. If a cluster already runs with the literal "
                    f"text, keep it: remove this line, and set {VARIABLES[option]} to that text"
                )
            if has_value:
                self._warnings[f"{self.origin(option)}: ${name} is taken literally; did you mean ${{{name}}}?"] = None

    def _referred(self, reference: str, option: str) -> str:
        if reference.startswith("file:"):
            path = self._anchor.path(reference.removeprefix("file:"))
            return self._secret(path, "secret file").strip()
        if reference == "hostname":
            return socket.gethostname().partition(".")[0]
        if reference == "id":
            if option == "id" or (self.id is None and not self.has("id")):
                raise InvalidArgument(f"${{id}} has no value: give the node an id, or set {VARIABLES['id']}")
            return str(self.get("id") if self.id is None else self.id)
        name, has_default, default = reference.partition(":-")
        if not (self._environ.get(name) or has_default):
            hint = f"; did you mean ${{{name.lower()}}}?" if name in ("HOSTNAME", "ID") else ""
            raise InvalidArgument(f"the variable {short(name)} is not set{hint}")
        return self._environ.get(name) or default


def _text(value: object, kind: str) -> str:
    if type(value) not in (str, int) and not (kind == "flag" and isinstance(value, bool)):
        expected = {"flag": "true or false", "text": "a string", "path": "a string"}.get(kind, "a list of strings")
        raise InvalidArgument(f"expected {expected}, found {type(value).__name__}")
    return str(value).strip()


def _urls(text: str) -> list[str]:
    """Split a string into URLs, at the commas or whitespace in front of each `scheme://`."""
    if text.lstrip().startswith(("'", '"')):
        return [text.strip()]  # Do not split a quoted list, so that the later error points out the quotes.
    return [url for url in _BETWEEN_URLS.split(text.strip()) if url]


def _group(name: str, entry: object) -> tuple[str, dict[str, Any]]:
    """Return the state machine name and the options from an entry of [raftplug.groups]."""
    check_group(name)
    if isinstance(entry, str):
        return entry, {}
    if not isinstance(entry, dict):
        raise InvalidArgument(f"{name} must be a machine's name or a table; other keys belong above [raftplug.groups]")
    for key in entry:
        if key not in ("machine", "options"):
            raise InvalidArgument(
                f"unknown key {short(key)} in {name}; {reading.suggestion(key, ('machine', 'options'))}"
            )
    machine, options = entry.get("machine", ""), entry.get("options", {})
    if not (isinstance(machine, str) and isinstance(options, dict)):
        raise InvalidArgument(f"in {name}, machine must be a string and options a table")
    return machine, options


def without_deployment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a throwaway node, without the variables that configure a real deployment."""
    dropped = {CONFIG_VARIABLE, "RAFTPLUG_ARCHIVE_DIR", *VARIABLES.values()} - {VARIABLES["redis"], VARIABLES["core"]}
    return {name: value for name, value in environ.items() if name not in dropped}
