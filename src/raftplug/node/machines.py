"""Creates and closes the state machines of a node.

A program gives each group's machine as an object, as the name of a plugin, or as a *factory* that asks for some of the
arguments `node_id`, `group`, `directory` and `options`.  Such a factory is called only during the start, since the
machine may open files in the data directory.  The node closes the machines that it has made in this way.
"""

from __future__ import annotations

import logging
import re
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from raftplug import system
from raftplug._base.ids import Id, listed
from raftplug._machine import machine_factory
from raftplug._machine.state_machine import abilities
from raftplug._util.faults import located
from raftplug._util.foreign import short
from raftplug.errors import InvalidArgument
from raftplug.plugins import Plugins
from raftplug.storage import owner
from raftplug.storage.directory import Directory
from raftplug.storage.filesystem import missing, os_errors, remove_empty, sync

_logger = logging.getLogger("raftplug")


class Machines(dict[str, Any]):
    """Maps each group to its state machine.  One from a factory that asks for arguments is None until `opening`.

    Args:
        groups: for each group a state machine, a factory, or the name of a plugin's machine.
        options: the argument `options` for the factories, by group.
        plugins: the source of named machines.
        data_dir: the node's, if it has one.

    Attributes:
        names: the plugin's name for each group whose machine comes from a plugin.
        renewable: a function that makes a new, empty machine, for each group that has one.  A machine that was given as
            an object has none, nor has one that keeps files.
        closing: the group whose machine is in its `close`, or None.

    Raises:
        InvalidArgument, UnknownMachine: an argument is invalid.
    """

    def __init__(
        self,
        groups: Mapping[str, Any],
        options: Mapping[str, Mapping[str, Any]],
        plugins: Plugins,
        data_dir: str | None,
    ) -> None:
        super().__init__(groups)
        if not isinstance(options, Mapping) or not all(isinstance(value, Mapping) for value in options.values()):
            raise InvalidArgument('machine_options= needs a dict for each group, such as {"default": {"size": 10}}')
        if unknown := [group for group in options if group not in groups]:
            raise InvalidArgument(f"machine options for unknown group {short(unknown[0])}; groups: {listed(groups)}")
        # `module:Class` is known by its class, as an object is, so a plugin can take over its data under any name.
        self.names = {
            group: given
            for group, given in groups.items()
            if isinstance(given, str) and not machine_factory.is_import_path(given)
        }
        self.renewable: dict[str, Callable[..., Any]] = {}
        self.closing: str | None = None
        self._root = None if data_dir is None else Path(data_dir, "machines")
        self._factories: dict[str, Callable[..., Any]] = {}  # Those that `opening` calls.
        self._directories: dict[str, Path] = {}  # For the factories that ask for one.
        for group, given in groups.items():
            self._add(group, given, options.get(group, {}), plugins)

    def _add(self, group: str, given: Any, options: Mapping[str, Any], plugins: Plugins) -> None:
        """Check what was given for a group, and make its machine now unless that must wait for the start."""
        what = f"the state machine of group {group!r}"
        is_plugin = isinstance(given, str)
        if is_plugin:
            factory = plugins.machine_factory(given)
            make = partial(plugins.machine, given)
        else:
            factory = given
            make = partial(machine_factory.make, given, what, "the factory")
        if options:
            machine_factory.require_options(factory, what)

        asked = machine_factory.asked(factory)
        if asked:
            self[group] = None
            make = partial(make, group=group, options=dict(options))
            self._factories[group] = make
        elif is_plugin:
            self[group] = make()
        else:
            abilities(given)  # Raises if the object is no state machine.
            return

        if "directory" not in asked:
            self.renewable[group] = make
        elif self._root is None:
            raise InvalidArgument(f"{what} needs a directory: give data_dir= instead of storage=")
        else:
            self._directories[group] = directory_of(self._root.parent, group)

    @contextmanager
    def opening(self, node_id: Id) -> Iterator[None]:
        """Call the factories, and run the rest of the node's start as the block.

        If either fails, the new machines are closed and the new directories removed: a refused start leaves nothing.
        """
        with ExitStack() as lock, ExitStack() as undo:
            if self._directories:
                self._make_directories(lock, undo)
            undo.callback(self.close)
            for group, make in self._factories.items():
                directory = self._directories.get(group)
                self[group] = make(node_id=node_id, directory=directory and directory.absolute())
            self._keep_owner()
            yield
            undo.pop_all()

    def _make_directories(self, lock: ExitStack, undo: ExitStack) -> None:
        """Create the missing directories.  `lock` gets the lock on them, and `undo` the steps that remove them."""
        root = str(self._root)
        with os_errors(root, "written"):
            owner.refuse_planted(root, below=True)
            new_parents = missing(root)
            if system.IS_POSIX:
                # A new data directory is not locked until the storage begins, so two starts could share these files.
                lock.enter_context(closing(Directory(root, "lock"))).make()
            else:
                Path(root).mkdir(parents=True, exist_ok=True)
            undo.callback(remove_empty, new_parents)
            for path in self._directories.values():
                if not path.is_dir():
                    owner.make_directory(str(path))
                    undo.callback(shutil.rmtree, path, ignore_errors=True)
            sync(root)

    def renew(self, node_id: Id) -> None:
        """Replace the `renewable` machines by empty ones, for a node that gives up its cluster to join another."""
        for group, make in self.renewable.items():
            if group in self._factories:
                machine_factory.close(self[group])
                self[group] = make(node_id=node_id, directory=None)
            else:
                self[group] = make()

    def close(self) -> None:
        """Close the machines that `opening` made, each once; errors are logged."""
        for group in self._factories:
            machine = self[group]
            self[group] = None
            self.closing = group
            try:
                machine_factory.close(machine)
            except BaseException as error:  # The other machines and the storage must still be closed.
                _logger.error("group %s: closing the state machine failed: %s", group, located(error))
        self.closing = None
        self._keep_owner()

    def _keep_owner(self) -> None:
        """Give the machines' files to the data directory's owner, who could not open those that a run as root made."""
        if self._directories:
            owner.inherit_below(str(self._root))


def directory_of(data_dir: str | Path, group: str) -> Path:
    """Return the directory of a group's state machine.

    Its name has a prefix, since a group may be named "..".  Capitals get a "+", since some file systems ignore case.
    """
    return Path(data_dir, "machines", "group-" + re.sub("(?=[A-Z])", "+", group))
