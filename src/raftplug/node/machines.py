"""Creates and closes the state machines of a node.

A program specifies each group's state machine as an object, a plugin name, or a *factory* that requires some of the
arguments `node_id`, `group`, `directory` and `options`.  A factory is not called until startup, since the state machine
may open files in the data directory.  The node closes the state machines that it has created from such factories.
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
from raftplug.base.ids import Id, listed
from raftplug.errors import InvalidArgument
from raftplug.inspection.faults import located
from raftplug.inspection.foreign import short
from raftplug.machine import machine_factory
from raftplug.machine.state_machine import abilities
from raftplug.plugins import Plugins
from raftplug.storage import owner
from raftplug.storage.directory import Directory
from raftplug.storage.filesystem import missing, os_errors, remove_empty, sync

_logger = logging.getLogger("raftplug")


class Machines(dict[str, Any]):
    """Maps each group to its state machine; the value is None until startup (`opening`) if a factory must create it.

    This applies to the factories that require arguments.

    Args:
        groups: for each group, a state machine, a factory, or the name of a plugin's state machine.
        options: the `options` argument for the factories, by group.
        plugins: provides the state machines that are given by name.
        data_dir: the node's data directory, if it has one.

    Attributes:
        names: the plugin name for each group whose state machine comes from a plugin.
        renewable: by group, a function that creates a new, empty state machine.  There is none for a state machine that
            was given as an object, or that keeps files.
        closing: the group whose state machine is currently running its `close`, or None.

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
        # The plugin name of each group's state machine.  A `module:Class` import path is not recorded here.  Such a
        # state machine is identified by its class, as if it were given as an object.  So it can later be packaged as
        # a plugin of any name, and keep its data.
        self.names = {
            group: given
            for group, given in groups.items()
            if isinstance(given, str) and not machine_factory.is_import_path(given)
        }
        self.renewable: dict[str, Callable[..., Any]] = {}
        self.closing: str | None = None
        self._root = None if data_dir is None else Path(data_dir, "machines")
        self._factories: dict[str, Callable[..., Any]] = {}  # The factories that `opening` calls.
        self._directories: dict[str, Path] = {}  # Only for the factories that require `directory`.
        for group, given in groups.items():
            self._add(group, given, options.get(group, {}), plugins)

    def _add(self, group: str, given: Any, options: Mapping[str, Any], plugins: Plugins) -> None:
        """Validate `given`, a group's state machine argument: an object, a factory or a plugin's name.

        A factory that requires arguments is saved, to be called at startup.  If a plugin's factory requires none, it is
        called immediately.
        """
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
            abilities(given)  # Raises if the object is not a state machine.
            return

        if "directory" not in asked:
            self.renewable[group] = make
        elif self._root is None:
            raise InvalidArgument(f"{what} needs a directory: give data_dir= instead of storage=")
        else:
            self._directories[group] = directory_of(self._root.parent, group)

    @contextmanager
    def opening(self, node_id: Id) -> Iterator[None]:
        """Create the state machines from their factories, and then run the rest of startup in the `with` block.

        If a factory or the block fails, the new state machines are closed and the new directories removed, so that a
        failed startup leaves nothing behind.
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
        """Create the missing directories in which state machines keep their files.

        Args:
            lock: receives the lock on the directories' common parent, which is held until the stack closes.
            undo: receives the callbacks that remove the new directories if startup fails.
        """
        root = str(self._root)
        with os_errors(root, "written"):
            owner.refuse_planted(root, below=True)
            new_parents = missing(root)
            if system.IS_POSIX:
                # Take a separate lock: a new data directory is not locked until `Storage.begin`, so two nodes that
                # start simultaneously could share these files.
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
        """Replace the state machines with new, empty ones, when the node abandons its cluster to join another.

        This covers only those in `renewable`, which excludes state machines that were given as objects or keep files.
        """
        for group, make in self.renewable.items():
            if group in self._factories:
                machine_factory.close(self[group])
                self[group] = make(node_id=node_id, directory=None)
            else:
                self[group] = make()

    def close(self) -> None:
        """Close the state machines that `opening` created, each only once.  Errors are logged, not raised."""
        for group in self._factories:
            machine = self[group]
            self[group] = None
            self.closing = group
            try:
                machine_factory.close(machine)
            except BaseException as error:  # The other state machines and the storage must still be closed.
                _logger.error("group %s: closing the state machine failed: %s", group, located(error))
        self.closing = None
        self._keep_owner()

    def _keep_owner(self) -> None:
        """Change the owner of the state machines' files to the data directory's owner, in case root created them."""
        if self._directories:
            owner.inherit_below(str(self._root))


def directory_of(data_dir: str | Path, group: str) -> Path:
    """Return the directory for a group's state machine.

    The name has a prefix because a group may be named "..".  A "+" is inserted before each capital letter because some
    file systems ignore case.
    """
    return Path(data_dir, "machines", "group-" + re.sub("(?=[A-Z])", "+", group))
