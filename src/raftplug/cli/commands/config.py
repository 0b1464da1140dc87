"""`raftplug config check`: runs those of a node's startup checks that need no server, lock, port or disk write."""

from __future__ import annotations

import contextlib
import logging
import os
import warnings
from collections.abc import Iterator
from functools import cached_property
from types import SimpleNamespace
from typing import Any, Final

import click

from raftplug import urls
from raftplug.base.ids import Id, check_cluster_name
from raftplug.base.settings import CONFIG_VARIABLE, Settings, load_valid
from raftplug.cli import options, output
from raftplug.cli.commands import node
from raftplug.config.config import VARIABLES, Config
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.inspection.foreign import described
from raftplug.machine import machine_factory
from raftplug.plugins import default, without_secrets
from raftplug.storage.filesystem import missing, os_errors, path_of
from raftplug.storage.owner import refuse_planted
from raftplug.transport.key_policy import unsigned
from raftplug.transport.message_size import room_in_messages
from raftplug.transport.servers import transport_url
from raftplug.urls import url_hint
from raftplug.wire.client_key import permissions_in
from raftplug.wire.cluster_key import Key, cluster_keys, read_key_file, refuse_client_key

_NO_ID: Final = "id-of-the-node"  # Placeholder for a missing node id, used to recognize errors that depend on the id.


@click.group("config")
def command() -> None:
    """Check a configuration file.

    \b
    Example:
      raftplug config check raftplug.toml --id n1
    """


@command.command("check", short_help="Report everything in a file that a node would reject.")
@click.argument("file", type=options.NamedPath(dir_okay=False), envvar=CONFIG_VARIABLE)
@click.option("--id", type=options.NODE_ID, metavar="ID", help="ID of the node, if the file does not name it.")
@options.as_json
def check(file: str, id: Id | None, as_json: bool) -> None:
    """Report everything in a configuration file that a node would reject, without starting a node.

    FILE defaults to RAFTPLUG_CONFIG, and environment variables apply as they do to `raftplug node`. The command reads
    the files that FILE refers to, so run it as the node's user. It is safe to run alongside the node: it connects to
    nothing, binds no port, and neither locks nor creates the data directory. A file with a client key and no data_dir
    is checked as a client's configuration.

    \b
    Exit codes: 0 valid, possibly with warnings; 2 invalid.

    \b
    Example:
      raftplug config check /etc/raftplug/raftplug.toml --id n1
    """
    report = _Report()
    with report.listening(), report.step():
        _Check(os.path.abspath(file), id, report).run()
    if as_json:
        output.emit_json({"ok": not report.errors, "errors": list(report.errors), "warnings": list(report.warnings)})
    else:
        for text in report.warnings:
            output.note(f"Warning: {text}")
        for text in report.errors:
            first, *details = text.split("\n")
            output.error(first)
            output.details(details, err=True)
        if not report.errors:
            output.echo(output.clean(f"{file} is valid"))
    if report.errors:
        raise click.exceptions.Exit(2)


class _Report(logging.Handler):
    """Collects errors and warnings in the order found, without duplicates."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.errors: dict[str, None] = {}
        self.warnings: dict[str, None] = {}

    def warn(self, text: str) -> None:
        self.warnings[output.with_options(text)] = None

    def refuse(self, error: object) -> None:
        """Record an error, or only a warning if the error depends on a node id that was not given."""
        text = str(error)
        if _NO_ID in text:
            self.warn(f"cannot be checked without --id: {text.replace(_NO_ID, '${id}')}")
        else:
            self.errors[output.with_options(text)] = None

    def emit(self, record: logging.LogRecord) -> None:
        self.warn(record.getMessage())

    @contextlib.contextmanager
    def listening(self) -> Iterator[None]:
        """Collect the warnings that a node would log."""
        logging.getLogger().addHandler(self)
        try:
            with warnings.catch_warnings():
                warnings.showwarning = lambda message, *_, **__: self.warn(str(message))
                yield
        finally:
            logging.getLogger().removeHandler(self)

    @contextlib.contextmanager
    def step(self, origin: str = "", url: str = "") -> Iterator[None]:
        """Run one check, and record any exception as an error instead of raising it.

        `origin` prefixes the message.  Secrets in `url` are removed from the text of a plugin's exception.
        """
        prefix = origin and f"{origin}: "
        try:
            yield
        except RaftplugError as error:
            self.refuse(f"{prefix}{error}")
        except click.BadParameter as error:
            self.refuse(prefix + error.message)
        except Exception as error:  # From a plugin.
            self.refuse(prefix + (without_secrets(described(error), url) if url else described(error)))


class _Check:
    """Checks one configuration file.  A check that depends on an invalid value is skipped."""

    def __init__(self, file: str, id: Id | None, report: _Report) -> None:
        self._report, self._step = report, report.step
        self._config = config = Config(file, refuse=report.refuse, warn=True)
        self._file = file
        self._values: dict[str, Any] = {}  # The options that are set and valid.
        self._plugins = default()
        if id is None and config.has("id"):
            with self._step():
                id = config.get("id")
        elif id is None:
            report.warn(f"no id is set: give the node --id or {VARIABLES['id']}")
        self._id = config.id = _NO_ID if id is None else id

    def run(self) -> None:
        settings = load_valid(self._file, self._config.table, self._report.refuse)
        self._read_options()
        self._check_core()
        self._check_names()
        self._check_directory()
        keys = self._keys()
        self._check_transports(settings, keys)
        if not self._is_for_client:
            with self._step():
                refuse_client_key(keys or ())
            self._check_services(self._machines(), has_key=keys != ())
            if settings.archive_dir:
                with self._step():
                    self._config.expanded_archive_dir(settings)
        self._config.refuse_misspelt(refuse=self._report.refuse)
        for text in (*self._config.warnings(), *self._plugins.problems()):
            self._report.warn(text)

    @cached_property
    def _is_for_client(self) -> bool:
        """Whether the file configures a client rather than a node: it has a client key and no data directory."""
        config = self._config
        with contextlib.suppress(RaftplugError):  # `_keys` reports the error.
            if not config.has("data_dir"):
                given = read_key_file(config.get("key_file")) if config.has("key_file") else None
                return permissions_in(cluster_keys(given)) is not None
        return False

    def _read_options(self) -> None:
        """Convert and validate each value with the corresponding option of `raftplug node`."""
        config, context = self._config, click.Context(node.command)
        for key, option in options.configured_options(node.command):
            if key == "id":
                continue
            if config.has(key):
                with self._step():
                    value = config.get(key)
                    with self._step(config.origin(key)):
                        self._values[key] = option.type_cast_value(context, value)
            elif option.required and (key == "redis" or not self._is_for_client):
                self._report.refuse(f"{self._file}: {'url (or redis)' if key == 'redis' else key} is missing")
        if config.has("group") and config.has("groups"):
            with self._step():
                options.GROUP.convert(config.get("group"), None, None)

    def _is_invalid(self, *keys: str) -> bool:
        return any(self._config.has(key) and key not in self._values for key in keys)

    def _check_core(self) -> None:
        if self._values.get("core") == "cython":
            with self._step(self._config.origin("core")):
                from raftplug import core

                core.load("cython")

    def _check_names(self) -> None:
        from raftplug.identity.facts import Declared
        from raftplug.node.start.startup_checks import warn_of_case

        values = self._values
        for key, validate in (("cluster", check_cluster_name), ("renamed", node.renames_of)):
            if key in values:
                with self._step(self._config.origin(key)):
                    validate(values[key])
        if self._is_invalid("peers"):
            return
        peers, join = values.get("peers", ()), values.get("join", False)
        id = self._id if self._id != _NO_ID else peers[0] if peers else "ID"
        bootstrap = values.get("bootstrap", False) and not join
        auto_join = values.get("auto_join", False) or self._is_invalid("auto_join")
        with self._step(self._config.origin("peers")):
            warn_of_case(Declared(id=id, peers=peers, bootstrap=bootstrap, join=join, auto_join=auto_join))

    def _check_directory(self) -> None:
        from raftplug.storage.disk import is_new

        if "data_dir" not in self._values:
            return
        path, starts = path_of(self._values["data_dir"]), ("bootstrap", "join", "auto_join")
        with self._step(self._config.origin("data_dir")), os_errors(path, "read"):
            refuse_planted(path)
            new = missing(path)
            nearest = os.path.dirname(new[0]) if new else path
            if not os.access(nearest, os.W_OK | os.X_OK):
                self._report.warn(f"{self._config.origin('data_dir')}: this user cannot write to {nearest}")
            if is_new(path) and not (any(map(self._values.get, starts)) or self._is_invalid(*starts)):
                raise InvalidArgument(f"{path} holds no node's data: set bootstrap, join or auto_join")
            may_meet_strangers = self._values.get("auto_join") and self._values.get("peers")
            if is_new(path) and may_meet_strangers and not self._config.has("cluster"):
                self._report.warn(
                    f"{self._config.origin('auto_join')}: not checked without a connection: the node will be refused "
                    "if a cluster with other peers uses its Redis and prefix; a name in `cluster` tells clusters apart"
                )

    def _keys(self) -> tuple[Key, ...] | None:
        """Return the configured keys, or None if they are invalid."""
        file = self._values.get("key_file")
        if not self._is_invalid("key_file"):
            with self._step():
                return cluster_keys(None if file is None else read_key_file(file))
        return None

    def _check_transports(self, settings: Settings, keys: tuple[Key, ...] | None) -> None:
        given, origin = list(dict.fromkeys(self._values.get("redis", ()))), self._config.origin("redis")
        if "redis" in self._values:
            with self._step(origin):
                transport_url(given, None, None)
        for url in given:
            with self._step(origin, url):
                factory: Any = self._plugins.transport_factory(_scheme(url))
                if check_url := getattr(factory, "check_url", None):
                    with self._step():
                        room_in_messages(factory, settings)
                    check_url(url, prefix=self._values.get("prefix", "raftplug"), has_key=keys != ())
                else:
                    self._report.warn(f"{origin}: the {_scheme(url)}:// transport checks its URL only at the start")
                if keys is not None and (warning := unsigned(url, keys)):
                    self._report.warn(warning)

    def _machines(self) -> Any:
        """Check each group; return the node's `Machines`, or None if they are invalid."""
        from raftplug.node.machines import Machines

        if self._is_invalid("groups", "machine"):
            return None
        groups, origin = self._values.get("groups", ("default",)), self._config.origin("groups")
        names: dict[str, str] = {}
        for each in groups:
            with self._step(origin):
                names |= node.machines_of((each,), self._values.get("machine"))
        given: dict[str, dict[str, str]] = {}
        with self._step(self._config.origin("machine_options")):
            given = options.machine_options(self._values.get("machine_options", ()), groups[0].partition("=")[0])
            for group in given.keys() - {each.partition("=")[0] for each in groups}:
                raise InvalidArgument(
                    f"machine options for unknown group {group!r}: correct its name, or add the group"
                )
        known = [group for group, name in names.items() if self._is_known(group, name, given.get(group, {}))]
        if len(known) < len(names):
            return None
        with self._step(origin):
            return Machines(node.machines_of(groups, self._values.get("machine")), {}, self._plugins, os.curdir)
        return None

    def _is_known(self, group: str, name: str, given: dict[str, str]) -> bool:
        """Check a group's state machine options, and return whether a state machine with this name exists.

        The state machine is not instantiated, since that may write to disk.
        """
        origin, factory = f"{self._config.origin('groups')}: {group}", None
        with self._step(origin):
            factory = self._plugins.machine_factory(name)
        with self._step():
            chosen = self._config.options_of(group, name) | self._config.anchored_options(name, given)
            if factory is not None and chosen:
                with self._step(origin):
                    machine_factory.require_options(factory, f"the state machine {name!r}")
                    if not hasattr(factory, "check_options"):
                        self._report.warn(f"{origin}: the state machine {name!r} checks its options only at the start")
            if factory is not None and "options" in machine_factory.asked(factory):
                with self._step(origin):
                    getattr(factory, "check_options", dict)(chosen)
        return factory is not None

    def _check_services(self, machines: Any, has_key: bool) -> None:
        from raftplug.node.services import Services, require_authentication

        served, origin = self._values.get("serve", ()), self._config.origin("serve")
        if len(set(served)) < len(served):
            self._report.refuse(f"{origin}: a URL is given twice")
        for url in served:
            with self._step(origin, url):
                if machines is None:
                    serve = self._plugins.service(_scheme(url))
                    getattr(serve, "check", str)(url)
                    if has_key:
                        require_authentication(serve, url)
                else:
                    Services(SimpleNamespace(id=self._id), [url], machines, self._plugins, set(), has_key)  # type: ignore[arg-type]


def _scheme(url: str) -> str:
    if not (scheme := urls.scheme_of(url)):
        raise InvalidArgument(f"invalid URL: expected SCHEME://HOST:PORT{url_hint(url)}")
    return scheme
