"""An unknown time zone or a timestamp out of range fails one call, although Python raises an OSError for it.

An unknown zone causes an OSError only where the package tzdata is installed.  The SQLite plugin requires it.
"""

import errno
import os
import sys
import zoneinfo
from contextlib import contextmanager
from datetime import UTC, datetime
from unittest.mock import Mock
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import pytest

import raftplug
from raftplug.errors import InvalidTransition, LocalFailure, TransitionFailed
from raftplug.machine.adapters import MigrationFailed
from raftplug.replica.apply import results
from raftplug.testing import VirtualCluster
from support.carts import Driven
from support.profiles import NANOSECONDS, UNKNOWN_ZONE, Profile

BAD_CALLS = {
    "zone": ["move_to", UNKNOWN_ZONE],
    "wrapped zone": ["move_checked", UNKNOWN_ZONE],
    "nanoseconds": ["report", NANOSECONDS],
    "zone of a datetime": ["keep", {"~datetime": ["2030-01-01T00:00:00+08:00", 0, UNKNOWN_ZONE, None]}],
    "StoredAs": ["keep", {"~object": ["ZoneInfo", {"~value": UNKNOWN_ZONE}]}],
}
RETIRED_ZONE = "Asia/Retired"


@pytest.fixture(params=["single", "keyed"])
def directory(request, tmp_path):
    return tmp_path / "objects" if request.param == "keyed" else None


@contextmanager
def without_tzdata():
    with pytest.MonkeyPatch.context() as patch:
        for name in ["tzdata", *(each for each in sys.modules if each.startswith("tzdata."))]:
            patch.setitem(sys.modules, name, None)
        yield


@contextmanager
def host_with_retired_zone(path):
    """Give the host one more time zone, as an older operating system has."""
    (path / "Asia").mkdir()
    with zoneinfo._common.load_tzdata("UTC") as file:
        (path / RETIRED_ZONE).write_bytes(file.read())
    zoneinfo.reset_tzpath([str(path)])
    try:
        yield
    finally:
        zoneinfo.reset_tzpath()
        ZoneInfo.clear_cache(only_keys=[RETIRED_ZONE])


def failure_of(function, *arguments):
    """Return the kind and message of the failed call's result, or raise if the exception would stop a replica."""
    with pytest.raises(Exception) as raised:  # noqa: PT011
        function(*arguments)
    failed = results.failure(raised.value)
    return failed.kind, failed.message


@pytest.mark.parametrize("call", BAD_CALLS.values(), ids=BAD_CALLS)
def test_unknown_time_zone_or_bad_timestamp_fails_only_its_call_and_changes_nothing(call):
    with VirtualCluster(Profile) as cluster:
        with pytest.raises(TransitionFailed, match=r"time zone|OSError"):
            cluster.client.propose(call)
        assert cluster.client.propose(["keep", 1]) == 1
        assert [node.failure for node in cluster.nodes.values()] == [None] * 3


@pytest.mark.parametrize("call", BAD_CALLS.values(), ids=BAD_CALLS)
def test_invalid_time_zone_or_timestamp_gives_the_same_error_with_and_without_tzdata(call, directory):
    profile = Driven(Profile, directory)
    with without_tzdata():
        expected = failure_of(profile.call, "ann", *call)
    assert failure_of(profile.call, "ann", *call) == expected


@pytest.mark.parametrize("call", [BAD_CALLS["zone"], BAD_CALLS["nanoseconds"]])
def test_invalid_time_zone_or_timestamp_in_a_timer_fails_only_that_timer(call, directory):
    profile = Driven(Profile, directory)
    profile.call("ann", "later", *call)
    profile.call("ann", "later", "keep", 1)
    profile.sleep(2)
    assert profile.read("ann", "count") == 1


@pytest.mark.parametrize("call", [BAD_CALLS["zone"], BAD_CALLS["nanoseconds"]])
def test_invalid_time_zone_or_timestamp_in_migrate_raises_migration_failed(call, directory):
    method, argument = call

    class Migrating(Profile):
        version = Profile.version + 1

        def migrate(self, old_version):
            if self.value:
                getattr(self, method)(self.value)

    profile = Driven(Profile, directory)
    profile.call("ann", "keep", argument)
    profile.restart(Migrating)
    with pytest.raises(MigrationFailed, match=r"changed nothing: (ZoneInfoNotFoundError|OSError)"):
        profile.upgrade()


@raftplug.unchecked
def read_missing_file():
    os.stat("/no/such/file")


def test_io_error_in_migrate_is_not_converted_to_migration_failed(directory):
    class Migrating(Profile):
        version = Profile.version + 1

        def migrate(self, old_version):
            if self.value:
                read_missing_file()

    profile = Driven(Profile, directory)
    profile.call("ann", "keep", 1)
    profile.restart(Migrating)
    with pytest.raises(FileNotFoundError):
        profile.upgrade()


def test_failure_from_an_unknown_time_zone_uses_up_the_idempotency_key():
    with VirtualCluster(Profile) as cluster:
        profile = raftplug.proxy(Profile, cluster.client)
        with pytest.raises(TransitionFailed, match="no such time zone"):
            raftplug.idempotent(profile, "request-1").move_checked(UNKNOWN_ZONE)
        with pytest.raises(TransitionFailed, match="IdempotencyConflict"):
            raftplug.idempotent(profile, "request-1").move_checked("UTC")


@pytest.mark.parametrize("make", [ZoneInfo, lambda name: datetime(2030, 1, 1, tzinfo=ZoneInfo(name))])
def test_a_zone_that_is_missing_for_a_stored_object_stops_the_replica(make, tmp_path):
    profile = Driven(Profile, tmp_path / "objects")
    with host_with_retired_zone(tmp_path):
        profile.call("ann", "keep", profile.machine.types.encode(make(RETIRED_ZONE)))
        profile.restart()
    with pytest.raises(LocalFailure, match=f"cannot be loaded.*{RETIRED_ZONE}"):
        failure_of(profile.call, "ann", "keep", 1)


@pytest.mark.parametrize("make", [ZoneInfo, lambda name: datetime(2030, 1, 1, tzinfo=ZoneInfo(name))])
def test_loading_a_snapshot_with_a_missing_time_zone_stops_the_replica(make, tmp_path):
    profile = Driven(Profile)
    with host_with_retired_zone(tmp_path):
        profile.call("ann", "keep", profile.machine.types.encode(make(RETIRED_ZONE)))
        snapshot = profile.snapshot()
    with pytest.raises(LocalFailure, match=RETIRED_ZONE):
        failure_of(profile.restart, None, snapshot)


def test_loading_a_snapshot_propagates_an_io_error_from_a_time_zone_file(monkeypatch):
    profile = Driven(Profile)
    profile.call("ann", "keep", profile.machine.types.encode(datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))))
    snapshot = profile.snapshot()
    monkeypatch.setattr("raftplug.typed.scalars.ZoneInfo", Mock(side_effect=OSError(errno.EIO, "I/O error")))
    with pytest.raises(OSError, match="I/O error"):
        profile.restart(None, snapshot)


def test_stored_value_that_its_load_function_rejects_is_not_blamed_on_the_host():
    def reject(name):
        raise ValueError("not in Asia")

    class Stricter(Profile):
        types = raftplug.Types(raftplug.StoredAs(ZoneInfo, str, reject))

    profile = Driven(Profile)
    profile.call("ann", "move_to", "Europe/Paris")
    with pytest.raises(InvalidTransition, match="cannot load this ZoneInfo: ValueError: not in Asia") as raised:
        profile.restart(Stricter)
    assert raised.value.__cause__ is None  # The original exception could quote a secret.


def raise_during(error, context):
    error.__context__ = context
    raise error


def while_disk_is_full(function, *arguments):
    try:
        raise OSError(errno.ENOSPC, "No space left on device")
    except OSError:
        function(*arguments)


@pytest.mark.parametrize(
    "call",
    [
        (raise_during, IsADirectoryError(errno.EISDIR, "Is a directory", "/lib/tzdata/zoneinfo/Canada"), None),
        (raise_during, FileNotFoundError(errno.ENOENT, "No such file", "/lib/tzdata/zoneinfo/Asia/Beijing"), None),
        (raise_during, OSError(errno.EOVERFLOW, "Value too large", "/data/large-file"), None),
        (raise_during, ZoneInfoNotFoundError(), OSError(errno.EIO, "I/O error", "/lib/tzdata/zoneinfo/UTC")),
        (raise_during, ZoneInfoNotFoundError(), FileNotFoundError(errno.ENOENT, "No such file", "/etc/shop/zones")),
        (raise_during, KeyError(), FileNotFoundError(errno.ENOENT, "No such file", "/lib/tzdata/zones")),
        (while_disk_is_full, ZoneInfo, UNKNOWN_ZONE),
        (while_disk_is_full, datetime.fromtimestamp, NANOSECONDS, UTC),
    ],
)
def test_oserror_not_caused_by_an_invalid_time_zone_or_timestamp_stops_the_replica(call):
    with pytest.raises((OSError, KeyError)):  # ZoneInfoNotFoundError is a KeyError.
        failure_of(*call)


BAD_NAMES = {
    "folder": "Canada",
    "inner folder": "America/Argentina",
    "long name": "x" * 300,
    "long in bytes": "Asia/" + "\N{CLOCK FACE ONE OCLOCK}" * 70,
    "many slashes": "x/" * 3000 + "y",
}


@pytest.mark.parametrize("name", BAD_NAMES.values(), ids=BAD_NAMES)
@pytest.mark.parametrize("method", ["move_to", "move_checked", "keep"])
def test_folder_or_overlong_zone_name_gives_the_same_error_with_and_without_tzdata(method, name, directory):
    argument = {"~object": ["ZoneInfo", {"~value": name}]} if method == "keep" else name
    profile = Driven(Profile, directory)
    with without_tzdata():
        expected = failure_of(profile.call, "ann", method, argument)
    failure = failure_of(profile.call, "ann", method, argument)
    if method != "move_checked":  # That method catches only ZoneInfoNotFoundError.
        assert failure == expected
    assert "tzdata" not in failure[1]


@pytest.mark.parametrize("name", BAD_NAMES.values(), ids=BAD_NAMES)
def test_folder_or_overlong_zone_name_fails_only_its_call_and_its_retry_gets_the_same_error(name):
    with VirtualCluster(Profile) as cluster:
        profile = raftplug.proxy(Profile, cluster.client)
        for _ in range(2):
            with pytest.raises(TransitionFailed, match="No time zone found") as raised:
                raftplug.idempotent(profile, "request-1").move_to(name)
            assert raised.value.kind == "ZoneInfoNotFoundError"
        with pytest.raises(TransitionFailed, match="time zone"):
            cluster.client.propose(["keep", {"~datetime": ["2030-01-01T00:00:00+08:00", 0, name, None]}])
        assert cluster.client.propose(["keep", 1]) == 1
        assert [node.failure for node in cluster.nodes.values()] == [None] * 3


def test_folder_as_a_zone_in_a_timer_fails_only_that_timer_and_stores_no_local_path():
    with VirtualCluster(Profile) as cluster:
        profile = raftplug.proxy(Profile, cluster.client)
        profile.later("move_to", "Canada")
        cluster.sleep(3)
        (timer,) = raftplug.outbox(profile).failed_timers()
        assert timer.error == "ZoneInfoNotFoundError: 'No time zone found with key Canada'"
