"""Reads the objects in a group's snapshot, one at a time and without needing their class."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple

from raftplug import codec
from raftplug.base.constants import POSTPONED
from raftplug.classes import bare, calls
from raftplug.classes.evolution import history, undeclared
from raftplug.classes.keyed.class_changes import ClassChanges
from raftplug.classes.keyed.execution import PREFIX
from raftplug.classes.keyed.group import GroupState
from raftplug.classes.ledger.claims import claim_in
from raftplug.classes.ledger.ledger import has_claims
from raftplug.classes.snapshots import FORMAT
from raftplug.classes.store.rows import Frames
from raftplug.classes.stored.json_forms import to_json
from raftplug.classes.stored.values import Body, BodyDecoder, Instance, Pairs, from_plain
from raftplug.classes.stored_groups.additions import Conversion, conversions
from raftplug.classes.tracking.nested import TIMER
from raftplug.errors import InvalidArgument, UpgradePending
from raftplug.inspection.foreign import short
from raftplug.typed.shapes import PRIVATE

NOT_REPLICATED: Final = "the group's state machine is no Replicated class, so it has no objects"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class StoredObject(NamedTuple):
    """One object of a group.

    Attributes:
        key: the object's key; None if the group has a single instance instead of keyed objects.
        version: the version of the object's class; 0 if the class does not derive from `Replicated`.
        body: the object's attributes and timers.
        revision: a string that changes whenever the object does; None if unknown.
        superseded: the "Class.field" names whose stored values are obsolete, for example after a rename.
    """

    key: str | None
    version: int
    body: Body
    revision: str | None = None
    superseded: frozenset[str] = frozenset()

    def timer_count(self) -> int:
        """Return the number of pending and failed timers."""
        return sum(bool(id) for id, _ in self.body.timers.items)

    def without_superseded(self) -> StoredObject:
        """Remove obsolete values, such as that under a renamed field's old name, in place.  Return this object.

        `superseded` lists the obsolete fields, as "Class.field".
        """
        for place in self.superseded:
            owner = history.owner_of(place)
            name = history.name_of(place)
            for instance in (self.body.subject, *self.body.instances):
                if instance.class_name == owner:
                    instance.fields.pop(name, None)
                    if private := instance.fields.get(PRIVATE):
                        private.items = [item for item in private.items if item[0] != name]
        return self

    def state(self, secrets: bool, zones: dict[str, str] | None = None) -> Any:
        """Return the attributes as JSON data.  See `to_json` for the arguments."""
        return to_json(self.body.subject, secrets, zones)

    def timers(self, secrets: bool, clock_offset_us: int | None = None) -> list[dict[str, Any]]:
        """Return the object's timers as JSON data.  Secret values are masked unless `secrets` is true.

        Most deadlines are in logged time, the group's replicated monotonic clock.  `clock_offset_us` is the wall clock
        minus the logged time.  If it is given, those deadlines are also shown as dates.
        """
        # Skip id 0.  That entry is not a timer, but the counter from which timer ids are allocated.
        return [_timer(id, timer, secrets, clock_offset_us) for id, timer in self.body.timers.items if id]


def _timer(id: int, timer: list[Any], secrets: bool, clock_offset_us: int | None) -> dict[str, Any]:
    logged_us, method, args, kwargs, *alarm = timer
    if method == TIMER:
        owner, nested_method, *args = args
        method = f"{owner.class_name}.{nested_method}"
    shown = {
        "id": id,
        "method": method,
        "args": to_json(args, secrets),
        "kwargs": to_json(Pairs(kwargs), secrets),
        "status": "pending",
        "due": None,
    }
    if logged_us <= POSTPONED:
        shown["due"] = _iso_time(POSTPONED - logged_us)
    elif logged_us < 0:
        shown["status"] = "failed"
    elif alarm:
        shown["due"] = _iso_time(alarm[0])
    else:
        shown["due_monotonic"] = logged_us / 1e6
        if clock_offset_us is not None:
            shown["due"] = _iso_time(logged_us + clock_offset_us)
    return shown


def _iso_time(wall_us: int) -> str | None:
    """Convert microseconds since 1970 to an ISO 8601 string in UTC; None if the time is out of range."""
    try:
        return (_EPOCH + timedelta(microseconds=wall_us)).isoformat()
    except OverflowError:  # After the year 9999.
        return None


def object_in_plain_data(data: Any) -> StoredObject:
    """Return the only object in `data`, the decoded snapshot of a class that does not derive from `Replicated`."""
    if type(data) is not dict or not all(type(name) is str for name in data):
        raise InvalidArgument(NOT_REPLICATED)
    attributes = {name: from_plain(value) for name, value in bare.stored_attributes(data).items()}
    return StoredObject(None, 0, Body(Instance("", attributes), Pairs([]), []))


class Contents:
    """Reads the objects in a `Replicated` class's snapshot.  This consumes the stream, so call only one method, once.

    Raises:
        InvalidArgument: the snapshot was written by a different kind of state machine.

    Attributes:
        count: the number of objects.
        has_names: whether any object has claimed a name.
    """

    def __init__(self, pieces: Iterator[bytes], decoder_class: type[BodyDecoder] = BodyDecoder) -> None:
        """Read the metadata at the start of the snapshot, whose bytes arrive in `pieces`.

        A snapshot holds either many objects, each in a row under its key, or a single instance.
        """
        self._decoder_class = decoder_class
        self._frames = Frames(pieces)
        head = {} if self._frames.head is None else codec.decode(self._frames.head)
        self._is_keyed = "objects" in head
        self._conversions: dict[int, Conversion] = {}
        self._failure: str | None = None
        self.count = 1
        self.has_names = self._is_keyed and has_claims(head["ledger"])
        if self._is_keyed:
            group = GroupState.from_plain(head["objects"])
            self._version = group.version
            self._failure = group.failure
            self._conversions = conversions(head)
            self._aliases = ClassChanges(head.get("steps")).common.get(history.USAGE, {}).get("aliases", {})
            self.count = group.object_count
            return
        # A single instance comes after the rows with idempotency records and outbox messages, so skip those rows.
        for _ledger_rows in self._frames.rows():
            pass
        self._decoder = decoder_class(self._frames.rest())
        header = self._decoder.header()
        if header.get("format") != FORMAT or "interface" not in header:
            raise InvalidArgument(NOT_REPLICATED)
        self._version = header["version"]
        self._revision = calls.revision(self._version, header["chain"])
        self._superseded = frozenset(header["interface"].get(undeclared.SUPERSEDED, ()))

    def require_converted(self) -> None:
        """Raise UpgradePending if any object is in an old format that only the user's class can convert.

        An example is an object on which `migrate` has not run yet.  The nodes convert such objects in the sweep.
        """
        unconverted = {number for number, conversion in self._conversions.items() if conversion.needs_class}
        if not unconverted:
            return
        count = 0
        first_key = b""
        for key, schema_version, _ in self._rows():
            if schema_version in unconverted:
                count += 1
                first_key = first_key or key
        if not count:
            return
        remedy = "export the group after its sweep has ended"
        if self._failure is not None:  # The background sweep is stuck on an object, and cannot finish by itself.
            repair = "deploy corrected code, or correct or delete that object"
            remedy = f"the sweep fails on {self._failure}; {repair}, then {remedy}"
        raise UpgradePending(
            f"{count:,} of {self.count:,} objects, such as {short(first_key.decode())}, are not yet converted to "
            f"the present class (version {self._version}), so a total could be wrong: {remedy}, or take them as they "
            "are with as_stored=True"
        )

    def objects(self, only_key: str | None = None) -> Iterator[StoredObject]:
        """Yield all objects in key order, or only the one with `only_key`.

        Attributes and fields that were added since an object was stored are filled in.  But if updating the object
        would require the user's class, for example to run `migrate`, it is yielded exactly as stored.
        """
        if not self._is_keyed:
            yield StoredObject(None, self._version, self._decoder.next_body(), self._revision, self._superseded)
            return
        decoder = self._decoder_class()
        decoder.aliases = self._aliases
        for encoded_key, schema_version, row_body in self._rows():
            key = encoded_key.decode()
            if only_key is not None and key != only_key:
                continue
            body = decoder.decode(row_body[PREFIX.size :])
            conversion = self._conversions[schema_version]
            revision = calls.revision(conversion.stored_version, *PREFIX.unpack_from(row_body))
            if conversion.needs_class:
                yield StoredObject(key, conversion.stored_version, body, revision)
            else:
                conversion.apply(body, decoder)
                yield StoredObject(key, self._version, body, revision, conversion.superseded)

    def names(self) -> Iterator[tuple[str, list[str]]]:
        """Yield the key and the names of each object that has claimed some, in key order."""
        rows = (row for table, rows in self._frames.rows() if table == "receipts" for row in rows)
        claims = filter(None, (claim_in(key) for key, *_ in rows))
        for owner, own in groupby(claims, key=itemgetter(0)):
            yield owner, [name for _, name in own]

    def _rows(self) -> Iterator[tuple[bytes, int, bytes]]:
        """Yield each object's key, schema version and encoded content."""
        for table, rows in self._frames.rows():
            if table != "objects":
                return  # The "objects" table comes first, so there are no more objects.
            for key, _due, schema_version, _size, _crc, body in rows:
                yield key, schema_version, body
