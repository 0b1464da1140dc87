"""`open_backup` loads the state in a backup as local objects."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any, Generic, Self, TypeVar, overload

from raftplug.base.ids import listed
from raftplug.classes import calls
from raftplug.classes.keyed.inspected import InspectedMachine
from raftplug.classes.machine import ReplicatedMachine
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short
from raftplug.machine.adapters import subject_of
from raftplug.offline.rehearsal.replica import LocalReplica, Machine, explained, groups_in, recorded
from raftplug.storage.backup_format import Backup, File, chosen_groups

T = TypeVar("T")


class LocalObjects(Generic[T]):
    """The keyed objects of a backup, held in a temporary file.  Returned by `open_backup`; a context manager.

    `objects[key]` returns a new local copy of an object.  It raises KeyError if there is no such object, and
    MachineFailed if the class cannot load or migrate it.  `len`, `in` and iteration work on the keys, as for a dict.
    """

    def __init__(self, replica: LocalReplica) -> None:
        self._replica: LocalReplica | None = replica

    def _open(self) -> LocalReplica:
        if self._replica is None:
            raise InvalidArgument("the backup is closed: use its objects within the `with` block")
        return self._replica

    def keys(self, prefix: str = "") -> Iterator[str]:
        """Yield all keys that begin with `prefix`, sorted by their UTF-8 bytes."""
        page = [""]
        while page := self._page(prefix, page[-1], calls.MOST_KEYS):
            yield from page

    def items(self, prefix: str = "") -> Iterator[tuple[str, T]]:
        """Yield `(key, object)` for each key that begins with `prefix`.  The objects are loaded one at a time."""
        return ((key, self[key]) for key in self.keys(prefix))

    def close(self) -> None:
        """Remove the temporary file.  Objects that were already returned remain usable."""
        replica, self._replica = self._replica, None
        if replica is not None:
            replica.close()

    def _page(self, prefix: str, after: str, limit: int) -> list[str]:
        prefix = prefix if prefix == "" else calls.checked_key(prefix, "a prefix or key")
        return list(self._open().machine.query({calls.KEYS: [prefix, after, limit]}))

    def __getitem__(self, key: str) -> T:
        if key not in self:
            raise KeyError(key)
        replica = self._open()
        with explained(f"object {short(key)}: "):
            copy: T = replica.machine.copy(key, replica.next_entry())
        return copy

    def __contains__(self, key: str) -> bool:
        return self._page(key, "", 1) == [key]

    def __iter__(self) -> Iterator[str]:
        return self.keys()

    def __len__(self) -> int:
        return int(self._open().machine.query({calls.COUNT: None}))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@overload
def open_backup(
    machine: type[T], file: File, *, group: str | None = None, options: Mapping[str, Any] | None = None
) -> T: ...
@overload
def open_backup(
    machine: Machine, file: File, *, group: str | None = None, options: Mapping[str, Any] | None = None
) -> Any: ...
def open_backup(
    machine: Machine, file: File, *, group: str | None = None, options: Mapping[str, Any] | None = None
) -> Any:
    """Return the state in a backup as a local object, migrated to the class's version.

    For a group of keyed objects, the result is a `LocalObjects`.  The file is verified first, and is never modified.
    Method calls change only the local object, as in a unit test.

    Args:
        machine: a class, a factory such as `raftplug.keyed(Cart)`, or the name of an installed state machine.
        file: a path, or a binary stream.
        group: the group to open.  Defaults to the file's only group, or the only group that ran this state machine.
        options: passed to a factory that requires options.  A factory that requires a directory gets a temporary one.

    Raises:
        InvalidArgument: an argument is invalid, or the group is ambiguous.
        MalformedMessage, StorageFailed: the file is corrupt, or cannot be read.
        MachineFailed: the code cannot load or migrate the state.
    """
    if not (callable(machine) or isinstance(machine, str)) or callable(file):
        raise InvalidArgument(f"open_backup takes a class and then a file, not {short(machine)} and {short(file)}")
    with groups_in(file) as backups, ExitStack() as on_error:
        backup = _only(backups, machine) if group is None else chosen_groups(backups, [group])[0]
        replica = LocalReplica(machine, backup, options or {})
        on_error.callback(replica.close)
        is_keyed = isinstance(replica.machine, InspectedMachine)
        with explained(f"{backup.path}: "):
            replica.load(backup.reader())
            if not is_keyed:
                replica.upgrade()
        on_error.pop_all()
    if is_keyed:
        return LocalObjects(replica)
    if isinstance(replica.machine, ReplicatedMachine):
        replica.machine.detach(replica.next_entry())
    return subject_of(replica.machine)


def _only(backups: list[Backup], machine: Machine) -> Backup:
    name = getattr(machine, "__name__", machine)
    found = [each for each in backups if len(backups) == 1 or ((ran := recorded(each)) and name in ran.plain())]
    if len(found) != 1:
        groups = listed(each.group for each in backups)
        raise InvalidArgument(f"{backups[0].path} has several groups: choose one of {groups} with group=")
    return found[0]
