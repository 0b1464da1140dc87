"""Settings of a node or a client, from arguments, the environment or a TOML file."""

from __future__ import annotations

import contextlib
import logging
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, fields
from difflib import get_close_matches
from typing import Any, Final

from raftplug import reading
from raftplug.base.setting_kinds import MOST as MOST
from raftplug.base.setting_kinds import Default as Default
from raftplug.base.setting_kinds import (
    Directory,
    Retention,
    count,
    directory,
    kind_of,
    microseconds,
    milliseconds,
    retention,
    size,
    switch,
)
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short

_TABLE: Final = "raftplug"
_VARIABLE: Final = "RAFTPLUG_"
DEFAULT_ELECTION_TIMEOUT_MS: Final = 500
"""Also how long a client waits for a response, until it has learned the nodes' election timeout."""
_ARGUMENT: Final = "an argument"
_NEAR: Final = 0.85  # A name at least this similar to a known name counts as a misspelling.
_FILE_BYTES: Final = 16 << 20
_SHORT_BUDGET_US: Final = 1_000
CONFIG_VARIABLE: Final = "RAFTPLUG_CONFIG"
OPTIONS: Final = {
    **dict.fromkeys(("id", "group", "machine", "prefix", "cluster", "core", "log_format"), "text"),
    **dict.fromkeys(("data_dir", "key_file", "redis_file"), "path"),
    **dict.fromkeys(("bootstrap", "join", "auto_join", "take_over", "verbose"), "flag"),
    **dict.fromkeys(("peers", "groups", "renamed"), "names"),
    **dict.fromkeys(("redis", "url", "serve"), "urls"),
    "machine_options": "words",
}
"""The keys in the `[raftplug]` table that are command-line options rather than settings, with their kinds of value."""
_pipes: dict[str, str] = {}  # Caches the contents of files that can be read only once, such as /dev/stdin.
Refuse = Callable[[InvalidArgument], None]
"""A callback for errors in the input.  If it returns instead of raising, loading continues without the invalid part."""


def throw(error: InvalidArgument) -> None:
    """Raise `error`.  Pass this as the `Refuse` callback to stop at the first error."""
    raise error from None


def quota_of(settings: Settings, *, is_instance: bool) -> int:
    """Return the quota of a group's state.  `is_instance`: whether it is a single instance of a `Replicated` class."""
    is_reduced = is_instance and isinstance(settings.max_state_bytes, Default)
    return settings.max_state_bytes // 4 if is_reduced else int(settings.max_state_bytes)


def short_budget_us(settings: Settings) -> int:
    """Return how long reads, or one step of a snapshot, may run in one event loop iteration.

    Unlike applying entries, this work gains little from long batches, and responses are sent only at the end of the
    iteration.  So it gets a shorter time budget, unless the user has set `apply_budget_us`.
    """
    return _SHORT_BUDGET_US if isinstance(settings.apply_budget_us, Default) else settings.apply_budget_us


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of a node: timeouts, limits, snapshots and maintenance.

    Use the same values on every node of a cluster, except for `lead_reluctance` and `archive_dir`.  Only `lease_ms`,
    `accept_changed_outcomes` and `strict_outcomes` affect safety.

    Raises:
        InvalidArgument: raised by `validate` for an invalid value.  The message names the field and its valid values.
    """

    election_timeout_ms: int = milliseconds(DEFAULT_ELECTION_TIMEOUT_MS)
    """How long followers wait without hearing from the leader's node before they start an election.  Raise it for slow
    networks or disks; failover then takes correspondingly longer.  See docs/failover.md."""
    heartbeat_ms: int = milliseconds(100)
    """Interval between the heartbeats of an idle leader.  Must be at most half of `election_timeout_ms`."""
    quiesce_after_ms: int = milliseconds(200, can_be_off=True)
    """How long a group must be idle before it is quiesced, which means that it stops sending per-group heartbeats.  0
    disables quiescence."""
    max_transition_bytes: int = size(1600 << 10, least=1)
    """Maximum encoded size of a transition (a write) or a query.  Larger ones are rejected with `TooLarge`."""
    max_append_bytes: int = size(64 << 10, least=1)
    """Maximum total size of the log entries that a leader sends in one append message.  A single entry that is larger
    is sent in a message of its own."""
    window_bytes: int = size(256 << 10, least=1)
    """Maximum total size of the entries that a leader has sent to one follower without an acknowledgement yet."""
    window_appends: int = count(128, least=1)
    """Maximum number of unacknowledged append messages in flight to one follower."""
    max_pending: int = count(100_000, least=1)
    """Maximum number of proposals and reads in flight per process.  Further ones are rejected with `Overloaded`."""
    max_uncommitted_bytes: int = size(64 << 20, least=1)
    """Maximum total size of a leader's uncommitted entries.  Further proposals are rejected with `Overloaded`.  The
    same limit applies separately to a group's pending reads, to its queries that are waiting for a change, and to the
    requests that it holds back during an election."""
    max_sessions: int = count(10_000, least=1)
    """Maximum number of anonymous client sessions per group.  At the limit, opening a session evicts the least recently
    used one.  Named sessions are counted separately, and never evicted.  Their limit is this value or one per 2 KiB of
    `max_session_bytes`, whichever is larger, but at most one per 400 bytes; beyond it, new names are refused.  The
    leader writes its value to the Raft log, so that value applies on every replica."""
    max_session_bytes: int = size(256 << 20, least=1)
    """Maximum total size of the results that a group caches so that it can answer retries.  While either the results or
    their overhead, at 100 bytes each, exceed three quarters of this size, opening a session evicts anonymous sessions,
    and then the results of named ones.  The leader's value applies on every replica."""
    max_unapplied_bytes: int = size(64 << 20, least=1)
    """Maximum total size of the entries that are committed but not yet applied.  Above this limit, a leader rejects
    proposals with `Overloaded`, and a follower accepts no more entries until its state machine has caught up."""
    snapshot_entries: int = count(Default(10_000), can_be_off=True)
    """Number of applied entries after which a node takes a snapshot and compacts its log.  0 disables compaction.

    If unset, the schedule adapts to the size of the state.  A snapshot is then due when the log has grown by the size
    of the previous snapshot, and by at least 10,000 entries or 16 MiB.  If the previous snapshot is larger than 80 MiB,
    the log only has to grow by half its size or by 80 MiB, whichever is more.  To keep restarts short, a snapshot is
    also due once applying the new entries has taken eight times as long as taking the previous snapshot, and at least
    2 seconds.

    Keyed objects have a different default schedule.  Their snapshot is due when the log has grown by an eighth of the
    previous snapshot's size, and by at least 16 MiB since that snapshot was completed.  Unless disk space is short, the
    log must also have reached half the size of the objects' file, or 64 MiB.  A snapshot is also due after large
    deletions: when the previous snapshot exceeds 1.5 times the objects' current size by more than 4 MiB."""
    keep_entries: int = count(1_000)
    """Number of entries that stay in the log although a snapshot covers them, so that a slightly lagging follower can
    catch up without downloading the snapshot.  At most 16 MiB of entries are kept for this purpose."""
    digest_entries: int = count(4_096, can_be_off=True)
    """Number of entries between comparisons of the replicas' state digests, which detect diverged replicas.  Applies
    only to state machines that provide a digest.  0 disables this check."""
    repair_log: int = switch(1)
    """Whether a node with a corrupt log or snapshot repairs itself by fetching the missing data from the leader.  The
    node cannot become the leader until the repair is complete.  With 0 or false, it refuses to start instead."""
    lease_ms: int = milliseconds(0, can_be_off=True)
    """How long a leader may serve lease reads after hearing from a quorum.  Must be at most 90% of
    `election_timeout_ms`; 0 disables lease reads.  Set it on every node.  Lease reads are safe only if the hosts' clock
    rates differ by less than 10% and no virtual machine is suspended (Ongaro 2014 §6.4.1)."""
    lead_reluctance: int = count(0, most=1_000, most_text="1000 election timeouts")
    """Number of extra election timeouts that this node waits before it starts an election.  Use 1 or 2 on a node that
    should rarely be the leader."""
    tick_ms: int = milliseconds(1, least=1)
    """Resolution of logged time, the replicated clock of state machines with `apply_at`.  This is the minimum interval
    between the log entries (ticks) in which the leader records the time."""
    max_waiting: int = count(100_000, least=1)
    """Maximum number of blocking queries that may wait for a change, per group and node.  Further ones are rejected
    with `Overloaded`."""
    apply_budget_us: int = microseconds(Default(5_000))
    """How long one event loop iteration may spend applying entries before it handles messages again.  By default,
    reads and snapshot steps have a shorter budget of 1 ms; if you set this value, it applies to them too.  On a busy
    host, the budget is extended by the time spent waiting for a CPU, up to half of `heartbeat_ms`."""
    snapshot_piece_bytes: int = size(64 << 10, least=1, most=1 << 20, most_text="1 MiB (1048576)")
    """Size of the pieces in which snapshots are stored and transferred.  Must be at most 1 MiB."""
    snapshot_window_bytes: int = size(1 << 20, least=1)
    """How much snapshot data a follower requests in advance, and buffers in memory, while it downloads a snapshot."""
    max_state_bytes: int = size(Default(2 << 30), least=1)
    """Quota for the size of a group's state, enforced by state machines that support quotas.  Transitions that would
    grow the state beyond it fail with `QuotaExceeded`.  The leader writes its value to the Raft log, and that value
    applies to all later entries on every replica.  Unless it is set, a single instance of a `Replicated` class gets a
    quarter of the default, because small records take up to 12 times their size in memory."""
    history_bytes: int = size(64 << 20, least=1)
    """How much history a state machine retains, such as old revisions of keys.  For a `Replicated` class, this is the
    size limit of its outbox.  The leader writes its value to the Raft log, and that value applies to all later entries
    on every replica."""
    accept_changed_outcomes: int = switch(0)
    """Whether a group continues with the installed code when no member can reproduce the logged outcome of an entry
    (its result and state change), for example after a code change.  With 0 or false, the group stops and reports which
    code it needs.  With 1 or true, new outcomes replace ones that were already acknowledged to callers, so enable it
    for a single startup only.  See docs/deploying-code.md."""
    min_free_disk_bytes: int = size(4 << 30, can_be_off=True)
    """Threshold for the `disk_nearly_full` warning.  A node reports it when the free space on its data directory's
    disk is below both this value and a tenth of the disk's size.  Free inodes are checked in the same way, counting
    each as 16 KiB.  The node also reports it when the space left for the archive is below both this value and a fifth
    of the archive's disk.  0 disables these checks."""
    certificate_warning_ms: int = milliseconds(14 * 86_400_000, can_be_off=True)
    """A node reports `certificate_expiring` this long before a certificate of its services or its TCP transport
    expires.  The default is 14 days; lower it for short-lived certificates.  With 0, only expired certificates are
    reported."""
    max_backup_age_ms: int = milliseconds(0, can_be_off=True)
    """A node reports `backup_old` when a group's last backup is older than this, for example `"26h"`.  0 disables the
    check.  Groups then record their backups only if `archive_dir` or `archive_retention_ms` is set."""
    strict_outcomes: int = switch(1)
    """Whether a response from your own code waits until the call's outcome (its result and state change) is confirmed
    in the log.  This applies to classes, to state machines without `stable_transitions`, and to SQL with your own
    functions.  Except for classes, it costs a second commit.  Turn it off on every node only if you vouch that the code
    computes the same outcomes on all hosts.  Otherwise a failover or a restart can undo an acknowledged call.  Without
    it, a call that raises RecursionError or MemoryError also stops every replica."""
    scrub_interval_ms: int = milliseconds(86_400_000, can_be_off=True)
    """Interval at which a node reads its files in the background, to find and repair corruption before the data is
    needed.  The default is one day.  0 disables scrubbing."""
    migration_wait_ms: int = milliseconds(30_000)
    """How long a migration waits for a member that does not run the new version of a class yet.  The wait begins once
    the class's `migrate` is pending and no voter runs the old code, and calls are delayed meanwhile.  After this time,
    the new version takes effect without that member, and can no longer be rolled back."""
    archive_dir: str | os.PathLike[str] = directory()  # noqa: RUF009  (It returns a `field`.)
    """Directory to which a node copies committed entries, for point-in-time recovery.  An empty value or `off`
    disables the archive.  Nodes can share one directory, or each use a separate one.  See docs/archive.md."""
    archive_retention_ms: int = retention()
    """How long archive files are kept, for example `"21d"`.  A node deletes older files, except those that are needed
    to restore from the last recorded backup.  Nothing is deleted until a backup has been recorded.  0 keeps all
    files.  In a file or a variable, a value below one day needs a unit, and minutes are written as `min`."""

    @classmethod
    def load(
        cls, file: str | os.PathLike[str] | None = None, environ: Mapping[str, str] = os.environ, **given: Any
    ) -> Settings:
        """Load settings from keyword arguments, environment variables and a TOML file, in that order of precedence.

        Settings that none of these provide keep their defaults.  A value is either a number, in the unit that the
        setting's name ends with, or a string with a unit: `"500ms"`, `"10s"`, `"4MB"` (sizes use powers of 1024).
        Where 0 disables a feature, `false` and `"off"` are accepted too.

        Args:
            file: a TOML file with the settings in the table `[raftplug]`.  Other tables, and keys that are command-line
                options, are ignored.  Defaults to the file that RAFTPLUG_CONFIG names, if any.
            environ: environment variables, such as RAFTPLUG_ELECTION_TIMEOUT_MS.  Unrelated RAFTPLUG_ variables are
                ignored, but an obvious misspelling of a setting is an error.
            given: settings as keyword arguments.

        Raises:
            InvalidArgument: the file is unreadable, a name is unknown, or a value is invalid.  The message names the
                setting, and the file or environment variable that it came from.
        """
        has_options = file is None  # A file that a program names may be its own, with keys such as `url` at the top.
        if file is None:
            file = environ.get(CONFIG_VARIABLE) or None
        in_file = () if file is None else _from_table(file, read_table(file, has_options=has_options))
        arguments = ((name, value, _ARGUMENT) for name, value in given.items())
        return _merged(cls, (in_file, _from_variables(environ, throw), arguments), throw)

    def validate(self) -> Settings:
        """Check all values and return self.  Raises InvalidArgument, which names the first invalid field."""
        for name, kind in _KINDS.items():
            value = getattr(self, name)
            if (valid := kind.unmet(value)) is not None:
                raise InvalidArgument(f"settings: {name} must be {valid}, not {short(value)}")
        if not 1 <= self.heartbeat_ms <= self.election_timeout_ms // 2:
            raise InvalidArgument(
                f"settings: heartbeat_ms must be from 1 to half of election_timeout_ms ({self.election_timeout_ms}), "
                f"not {self.heartbeat_ms}"
            )
        if 10 * self.lease_ms > 9 * self.election_timeout_ms:
            raise InvalidArgument(
                f"settings: lease_ms must be at most 90% of election_timeout_ms ({self.election_timeout_ms}), "
                f"not {self.lease_ms}"
            )
        return self


_KINDS: Final = {field.name: kind_of(field) for field in fields(Settings)}
_NAMES: Final = tuple(_KINDS)


def settings_of(given: object) -> Settings:
    """Validate and return a caller's `settings` argument.  Return the default settings if it is None.

    Raises:
        InvalidArgument: the argument is not a `Settings`, or a field is invalid.
    """
    if given is None:
        return Settings()
    if not isinstance(given, Settings):
        raise InvalidArgument(f"settings must be a raftplug.Settings, not {short(given)}")
    return given.validate()


def load_valid(file: str, table: Mapping[str, Any], refuse: Refuse) -> Settings:
    """Like `Settings.load`, but take a table that `read_table` has returned, and pass every error to `refuse`."""
    return _merged(Settings, (_from_table(file, table), _from_variables(os.environ, refuse)), refuse)


def _merged(kind: type[Settings], sources: Iterable[Iterable[tuple[str, Any, str]]], refuse: Refuse) -> Settings:
    """Build validated settings from sources that yield (name, value, origin).  Later sources take precedence."""
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}
    for source in sources:
        for name, value, origin in source:
            if name not in _NAMES:
                hint = reading.suggestion(name, _NAMES)
                raise InvalidArgument(f"settings: unknown setting {short(name)} in {origin}; {hint}")
            values[name], origins[name] = value, origin
    for name, origin in origins.items():
        try:
            kind_of_value = _KINDS[name]
            if isinstance(kind_of_value, Retention) and (origin != _ARGUMENT or isinstance(values[name], str)):
                kind_of_value.refuse_ambiguous(values[name])
            values[name] = _value(name, values[name])
        except InvalidArgument as error:
            refuse(InvalidArgument(f"settings: {name} from {origin}: {error}"))
            del values[name]
    while True:
        try:
            return kind(**values).validate()
        except InvalidArgument as error:
            named = [name for name in origins if re.search(rf"\b{name}\b", str(error))]
            if not (left := [name for name in named if name in values]):
                raise
            # Do not report a conflict with a default that has merely replaced an invalid value.
            if left == named:
                where = ", ".join(f"{name} = {short(values[name])} from {origins[name]}" for name in named)
                refuse(InvalidArgument(f"{error} ({where})"))
            del values[min(left, key=str(error).index)]


def _from_table(file: str | os.PathLike[str], table: Mapping[str, Any]) -> Iterator[tuple[str, Any, str]]:
    """Yield (name, value, origin) for each setting in a file's table.  Directories are relative to the file."""
    for name, value in table.items():
        if _is_directory(name) and isinstance(value, str):
            with contextlib.suppress(InvalidArgument):  # `_merged` reports invalid values.
                path = _value(name, value)
                value = path and os.path.join(os.path.dirname(os.path.abspath(file)), path)
        if name not in OPTIONS:
            yield name, value, os.fspath(file)


def read_table(
    file: str | os.PathLike[str], *, warn: bool = True, refuse: Refuse = throw, has_options: bool = True
) -> dict[str, Any]:
    """Return the `[raftplug]` table of a TOML file.  Unknown keys are passed to `refuse`, and removed.

    If `warn` is true, log a warning for keys elsewhere in the file that may be misplaced settings or options.  If
    `has_options` is false, the caller reads only settings, so options outside the table do not matter.
    """
    import tomllib  # Imported here, because most commands need no file.

    known = _pipes.get(file) if isinstance(file, str) else None
    text = known or reading.read_text(file, "settings file", max_bytes=_FILE_BYTES)
    where = os.fspath(file)
    if os.environ.get(CONFIG_VARIABLE) == where and not os.path.isfile(where):
        _pipes[where] = text
    try:
        content = tomllib.loads(text)
        table = content.pop(_TABLE, None)
        misplaced = [path for path in _settings_in(content) if has_options or path[-1] in _NAMES]
    except (ValueError, RecursionError) as error:
        has_bare_unit = re.search(r"=[ \t]*[0-9.]+ ?[A-Za-z]", text)
        hint = '; put a value with a unit in quotes, as in "500ms"' if has_bare_unit else ""
        raise InvalidArgument(f"settings: {where} is not TOML: {error}{hint}") from None
    for path in misplaced:
        problem = f"settings: {where}: {'.'.join(path)} is outside the table [{_TABLE}]"
        if table is None or len(path) == 1 or _resembles_table(path):
            refuse(InvalidArgument(f"{problem}; move it there"))
        elif warn:  # It may be another program's key.
            logging.getLogger("raftplug").warning("%s, and is ignored", problem)
    if not isinstance(table, dict):
        raise InvalidArgument(f"settings: {where} has no table [{_TABLE}]")
    for name in list(table):
        if name not in (*_NAMES, *OPTIONS):
            hint = reading.suggestion(name, (*_NAMES, *OPTIONS))
            refuse(InvalidArgument(f"settings: unknown setting {short(name)} in {where}; {hint}"))
            del table[name]
    groups = table.get("groups")
    for name, value in list(groups.items()) if isinstance(groups, dict) else ():
        # A line that was added at the end of the file.  Short names such as `cluster` may well be those of groups.
        if name in (*_NAMES, *OPTIONS) and (name == "prefix" or "_" in name) and not isinstance(value, dict):
            problem = f"settings: {where}: {name} is in the table [{_TABLE}.groups]; move it above that table"
            refuse(InvalidArgument(f'{problem}, or write a group of that name as {name} = {{ machine = "NAME" }}'))
            del table["groups"][name]
    return table


def _resembles_table(path: tuple[str, ...]) -> bool:
    return bool(get_close_matches(_TABLE, map(str.lower, path), 1, _NEAR))


def _settings_in(table: dict[str, Any], *path: str) -> Iterator[tuple[str, ...]]:
    """Yield the path of each key, at any depth, that has the name of a setting.

    Options have common names, such as `url`, so they count only above all tables, or in a table with a name like ours.
    """
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _settings_in(value, *path, name)
        elif name in _NAMES or (name in OPTIONS and (not path or _resembles_table(path))):
            yield (*path, name)


def _from_variables(environ: Mapping[str, str], refuse: Refuse) -> Iterator[tuple[str, Any, str]]:
    """Yield (name, value, origin) for each setting in the environment.  Pass likely misspellings to `refuse`."""
    for variable, text in environ.items():
        if not variable.startswith(_VARIABLE):
            continue
        name = variable.removeprefix(_VARIABLE).lower()
        if _is_directory(name) and not text.strip():
            continue  # An empty variable counts as unset.
        if name in _NAMES:
            yield name, text, variable
            continue
        for near in get_close_matches(name, _NAMES, 1, _NEAR):
            if _is_directory(near):
                # Any string is a valid path, so this may be another program's variable.  `raftplug node` refuses it.
                continue
            try:
                _value(near, text)
            except InvalidArgument:
                continue  # The value does not fit that setting, so the variable is about something else.
            refuse(InvalidArgument(f"settings: unknown variable {variable}; did you mean {_VARIABLE}{near.upper()}?"))


def _is_directory(name: str) -> bool:
    return isinstance(_KINDS.get(name), Directory)


def _value(name: str, given: Any) -> Any:
    """Parse a string or a bool as a value of the setting `name`.  Return other types unchanged, for `validate`."""
    return _KINDS[name].parse(str(given)) if isinstance(given, str | bool) else given
