"""`Backend`: stores Celery's results and chords in a queue group.  The URL `raftplug://` selects the broker's group."""

from __future__ import annotations

import logging
import math
import queue
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from hashlib import sha256
from time import monotonic
from typing import Any, Final
from uuid import uuid4

from celery import VERSION, exceptions, states
from celery.backends.base import KeyValueStoreBackend
from celery.result import GroupResult, allow_join_result
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from raftplug import Future
from raftplug.errors import ClusterError, InvalidArgument, RaftplugError
from raftplug.kit.internals import are_unchanged
from raftplug_queue import calls
from raftplug_queue.calls import Request
from raftplug_queue.celery import parts, publishing, sendings, stalls, worker
from raftplug_queue.celery.broker import Broker, broker_of
from raftplug_queue.celery.options import Options, options_of, parse
from raftplug_queue.celery.transport import Transport
from raftplug_queue.machine.chords import FINISHED_LIFETIME_US, MIN_LIFETIME_US
from raftplug_queue.machine.requests import MAX_U32, MAX_VALUE, SECOND

_logger = logging.getLogger("raftplug.queue")
_INTERNALS: Final = (
    (
        "celery.backends.base:KeyValueStoreBackend",
        "_store_result(self, task_id, result, state, traceback, request)",
        "_get_result_meta(self, result, state, traceback, request)",
        "_ensure_not_eager(self)",
        "apply_chord(self, header_result_args, body)",
        "set_chord_size(self, group_id, chord_size)",
        "on_chord_part_return(self, request, state, result)",
    ),
    ("celery.result:AsyncResult", "_maybe_set_cache(self, meta)"),
)
_WATCHED: Final = 128  # The maximum number of results that one query waits for.
_INTERVAL_S: Final = 1.0  # The time between calls of `on_interval`, in which Celery checks a task's parents.
# The name of an option on the callback of a chord that is sent again.  Its value is the chord's id and its new key.
_AGAIN: Final = "raftplug_chord"
Meta = dict[str, Any]


class _Here(threading.local):
    def __init__(self) -> None:
        # A chord that is sent a second time stores its state under a new key.  This maps the chord's group id to that
        # key, from when this thread starts to send the chord until Celery calls `set_chord_size`.
        self.keys: dict[str, str] = {}


_here = _Here()


def _name(key: str | bytes) -> str:
    """Convert a Celery key into a valid state machine key.  A long or unprintable key is hashed."""
    text: str = bytes_to_str(key)
    return text if len(text) < 200 and text.isprintable() else sha256(text.encode(errors="replace")).hexdigest()


def _microseconds(seconds: float | None) -> int:
    return min(max(0, math.ceil((seconds or 0) * SECOND)), MAX_U32 * SECOND)


class Backend(KeyValueStoreBackend):  # type: ignore[misc]  # Celery ships no types.
    """The Celery result backend `raftplug`."""

    supports_native_join = supports_autoexpire = supports_failure_expires = True

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._options = self._read_options()
        for owner, *members in _INTERNALS:
            are_unchanged(owner, *members, otherwise="results and chords may fail")

    def _read_options(self) -> Options:
        own, url = self.app.conf.result_backend_transport_options or {}, self.url or "raftplug://"
        own = {name: value for name, value in own.items() if name != "retry_policy"}
        with self.app.connection_for_write() as connection:
            if issubclass(connection.get_transport_cls(), Transport):
                if url == "raftplug://":
                    return options_of(connection, own)
                own = {name: value for name, value in connection.transport_options.items() if name != "url"} | own
        if url.startswith("raftplug://") and "url" not in own:
            raise InvalidArgument(
                "result_backend can be raftplug:// only with a raftplug broker; "
                "otherwise give the nodes' URL, such as raftplug+redis://host:6379"
            )
        conf = self.app.conf
        login = {name: conf.get(f"redis_{name}") for name in ("username", "password", "host", "port", "db")}
        login["credential_provider"] = conf.get("redis_backend_credential_provider")
        return parse(url.split(";"), own, conf.redis_backend_use_ssl, login)

    @property
    def _broker(self) -> Broker:
        broker = broker_of(self._options.place)
        if not broker.has_connected:
            broker.connect()
        return broker

    @property
    def _ttl(self) -> int:
        return _microseconds(self.expires)

    @property
    def _chord_ttl(self) -> int:
        return _microseconds(getattr(self, "chord_expires", self.expires))  # Celery 5.7 adds `result_chord_expires`.

    def as_uri(self, include_password: bool = False) -> str:
        return "raftplug://" if self.url in (None, "raftplug://") else self._options.uri(include_password)

    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        """Allow a retry after any ClusterError: Celery retries only result reads and writes, which are idempotent."""
        return isinstance(exc, ClusterError)

    # -- values ----------------------------------------------------------------------------------------------------

    def _write(self, op: str, key: str | bytes, value: Any = None, **fields: Any) -> Any:
        """Send the write `op` for a result or chord key, and return its result.

        A large `value` is uploaded in parts first, and only its last part is sent with the request.  If the queue
        refuses the write, the running task's job is buried, so that it can be run again later.
        """
        broker = self._broker
        request: Request = {"op": op, "key": _name(key), "ttl": self._ttl, **broker.room(), **fields}
        data = b"" if value is None else ensure_bytes(value)
        if len(data) > MAX_VALUE:  # Celery stores this error as the task's result.
            raise EncodeError(f"a result may have {MAX_VALUE:,} bytes, and this one has {len(data):,}")
        with publishing.holding_back(broker):
            if cut := max(0, len(data) - 1) // parts.part_bytes(broker) * parts.part_bytes(broker):
                request["staged"] = f"parts {uuid4()}"
                parts.stage(broker, request["staged"], data[:cut], broker.room())
            if value is not None:
                request["data"] = data[cut:]
            return parts.write(broker, request, data[:cut], broker.room())

    def get(self, key: bytes) -> bytes | None:
        return parts.read(self._broker, _name(key))

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def set(self, key: bytes, value: Any) -> None:
        self._write("set", key, value)

    def delete(self, key: bytes) -> None:
        self._broker.write({"op": "forget", "key": _name(key)})

    def expire(self, key: bytes, value: Any) -> bool:
        """Let a stored result expire after `value` seconds.  Return whether there is such a result."""
        if value is None:
            raise InvalidArgument("expire needs a number of seconds or a timedelta, not None")
        ttl = _microseconds(self.prepare_expires(value))
        return bool(self._broker.propose({"op": "expire", "key": _name(key), "ttl": ttl}))

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **_: Any
    ) -> Any:
        """Store a task's result.  A success is stored as final, so a task that runs again cannot replace it."""
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        data = self.encode(meta | {"task_id": bytes_to_str(task_id)})
        expires = self.app.conf.get("result_failure_expires") if state == states.FAILURE else None
        ttl = self._ttl if expires is None else _microseconds(self.prepare_expires(expires))
        self._write("set", self.get_key_for_task(task_id), data, final=state == states.SUCCESS, ttl=ttl)
        return result

    # -- waiting ---------------------------------------------------------------------------------------------------

    def wait_for_pending(self, result: Any, callback: Any = None, propagate: bool = True, **options: Any) -> Any:
        """Wait for a task to finish, and return its result.  With `propagate`, raise a failed task's exception."""
        self._ensure_not_eager()
        meta = self.wait_for(result.id, **options)
        if meta["status"] in states.PROPAGATE_STATES and options.get("on_interval"):
            # Celery's `on_interval` checks the task's parents.  If one has failed, it raises that parent's error,
            # which is the root cause.
            options["on_interval"]()
        result._maybe_set_cache(meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(self, task_id: str, timeout: float | None = None, **options: Any) -> Meta:
        ((_, meta),) = self.get_many([task_id], timeout, **options)
        return meta

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: frozenset[str] = states.READY_STATES,
        **_: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield each task's id and result as it becomes ready, waiting through any outage.

        With `max_iterations`, yield only the results that are ready now.
        """
        broker, answers = self._broker, queue.SimpleQueue[tuple[dict[str, int], Future, bool]]()
        ids = {_name(self.get_key_for_task(id)): id for id in task_ids}
        if not timeout and VERSION < (5, 7):  # From Celery 5.7 on, 0 means "do not wait" instead of "no limit".
            timeout = None
        until = math.inf if timeout is None else monotonic() + timeout

        def ask(serials: dict[str, int], waits: bool) -> None:
            query = {"op": "changed", "keys": list(serials), "serials": list(serials.values())}
            left = max(until - monotonic(), _INTERVAL_S)
            send = broker.client.wait_async if waits else broker.client.read_async
            send(query, min(left, calls.WAIT_S)).when_done(lambda done: answers.put((serials, done, waits)))

        # The number of initial reads in flight.  The timeout applies only after the existing results were read.
        reading = 0
        for keys in calls.chunks(list(ids), _WATCHED):
            ask(dict.fromkeys(keys, 0), False)
            reading += 1
        look_at = monotonic() + _INTERVAL_S
        while ids and (reading or not max_iterations):
            if not reading and monotonic() >= until:
                raise exceptions.TimeoutError("The operation timed out.")
            if on_interval and monotonic() >= look_at:
                with suppress(ClusterError):
                    on_interval()
                look_at = monotonic() + _INTERVAL_S
            try:
                serials, answer, waited = answers.get(timeout=_INTERVAL_S if reading else _left(until))
            except queue.Empty:
                continue
            reading, rows = reading - (not waited), []
            try:
                rows = answer.result()
                for key, *first in rows:
                    meta = self.decode_result(data) if (data := parts.read(broker, key, first)) else None
                    serials[key] = first[0]
                    if meta and on_message:
                        on_message(meta)
                    if meta and meta["status"] in READY_STATES:
                        del serials[key]
                        yield ids.pop(key), meta
            except ClusterError:
                if max_iterations:
                    raise
                rows = []
                broker.pause()
            if serials and (rows or not max_iterations):
                reads = bool(rows) and not waited  # The response has a size limit, so more results may be ready.
                ask(serials, not reads)
                reading += reads

    # -- chords ----------------------------------------------------------------------------------------------------

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        """Register a new chord.  If its header (the tasks that run before the callback) has nested groups, save it.

        The saved header records the nesting, so that the callback gets each nested group's results as a list.  A header
        that is not a list or tuple, such as a generator, is neither evaluated nor saved.
        """
        group_id, members = header_result_args
        self._open(group_id, body)
        if type(members) in (list, tuple) and _has_groups(members):
            # The header must last as long as the chord can.  The chord waits one lifetime for its first result, and
            # keeps that result for another.
            ttl = self._chord_ttl and 2 * max(self._chord_ttl, MIN_LIFETIME_US)
            self._save_header(self.app.GroupResult(*header_result_args), ttl)

    def _save_header(self, header: Any, ttl: int) -> None:
        """Save a `GroupResult` as Celery does, but for `ttl` microseconds, or forever if that is 0."""
        data = self.encode({"result": header.as_tuple()})
        self._write("set", self.get_key_for_group(header.id), data, ttl=min(ttl, MAX_U32 * SECOND))

    def _open(self, group_id: str, body: Any) -> None:
        """Choose the key under which a chord's state is stored.

        An application may send the same chord, with the same group id, more than once.  The first run gets Celery's
        standard key.  Each later run gets a new key, so that the runs' results do not mix.  Workers find the new key in
        the options of the callback, `body`.
        """
        key, token = _name(self.get_key_for_chord(group_id)), sendings.token_of(group_id)
        body.options.pop(_AGAIN, None)
        _here.keys.pop(group_id, None)
        if not self._write("open", key, sending=token, ttl=self._chord_ttl):
            _here.keys[group_id] = _name(f"{key} {token}")
            body.options[_AGAIN] = [group_id, _here.keys[group_id]]

    def _chord_key(self, group_id: str, request: Any) -> str:
        id, key = (getattr(request, "chord", None) or {}).get("options", {}).get(_AGAIN, (None, ""))
        return _name(key if id == group_id else self.get_key_for_chord(group_id))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        key = _here.keys.pop(group_id, None) or self._chord_key(group_id, worker.running())
        self._write("resize", key, size=chord_size, ttl=self._chord_ttl)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._write("resize", self._chord_key(chord_id, worker.running()), add=1, ttl=self._chord_ttl)

    def _record_part(self, request: Any, state: str, result: Any) -> bool:
        """Record the result of one of a chord's tasks, only once.  Return whether the callback must be published."""
        if not (request.group and request.id):
            return False
        data = self.encode([request.group_index, request.id, state, self.encode_result(result, state)])
        key = self._chord_key(request.group, request)
        return bool(self._write("join", key, data, member=_name(str(request.id)), ttl=self._chord_ttl))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        """Record the result of one of a chord's tasks.  If the chord is now complete, publish its callback."""
        if self._record_part(request, state, result):
            self._finish_chord(request)

    def _finish_chord(self, request: Any, cause: Exception | None = None) -> None:
        """Publish the callback of a complete chord, unless that was done before.  `request` is one of its tasks.

        With a `cause`, fail the chord instead, without loading its results.
        """
        broker, key = self._broker, self._chord_key(request.group, request)
        callback = self.app.signature(request.chord)
        try:
            if cause is not None:
                raise cause
            results = self._results_of(key, request.group)
        except Exception as error:
            _logger.exception("chord %s has failed: %r", request.group, error)
            failure = error if isinstance(error, exceptions.ChordError) else _failed(f"Join error: {error!r}", error)
            publishing.as_callback(broker, key, partial(self.chord_error_from_stack, callback, failure))
        else:
            try:
                if results is not None:
                    publishing.as_callback(broker, key, partial(callback.delay, results))
            except Exception as error:
                _logger.exception("the callback of chord %s was not published: %r", request.group, error)
                self.chord_error_from_stack(callback, _failed(f"Callback error: {error!r}", error))
                # If the queue refused the callback, the current task's job was buried (set aside).  So after a
                # RaftplugError, leave the chord unfinished: `raftplug queue kick` reruns the task, which completes it.
                if isinstance(error, RaftplugError):
                    return
        while broker.write({"op": "finish", "key": key}):
            pass

    def _results_of(self, key: str, group_id: str) -> list[Any] | None:
        """Return the results of a chord's tasks in order, or None if another worker has already published the callback.

        Raises an exception if one of the tasks has failed.
        """
        broker, members, first = self._broker, [], ""
        header = GroupResult.restore(group_id, backend=self, app=self.app)
        if header is not None and _has_groups(header.results):
            # The header is now needed only if this task runs again.  Shorten its life before the callback is published,
            # because the application may delete it from then on.
            self._save_header(header, self._ttl and max(self._ttl, FINISHED_LIFETIME_US))
        while (page := broker.read({"op": "members", "key": key, "first": first})) is not None:
            rows, first = page
            members += [parts.read(broker, name, rest) for name, *rest in rows]
            if not first:
                break
        if page is None or None in members:
            return None
        found = sorted(map(self.decode, reversed(members)), key=lambda each: math.inf if each[0] is None else each[0])
        if header is not None:
            return self._nested_results(header, {id: (state, value) for _, id, state, value in found})
        results = []
        for _, id, state, value in found:
            results.append(self.exception_to_python(value) if state in states.EXCEPTION_STATES else value)
            if state in states.PROPAGATE_STATES:
                raise _failed(f"Dependency {id} raised {results[-1]!r}", results[-1])
        return results

    def _nested_results(self, header: Any, copies: dict[str, tuple[str, Any]]) -> list[Any]:
        """Return a chord's results in the shape of its `header`.  Raises if one of the tasks has failed.

        `copies` has the state and the result that each task has recorded in the chord.  They take precedence, since the
        tasks' own results may have expired.  But a task that has failed may have succeeded in a later run, which only
        its own result shows.
        """
        tasks = list(_tasks_in(header))
        if any(task.id not in copies for task in tasks):
            return self._join(header)
        by_id = {id: value for id, (state, value) in copies.items() if state == states.SUCCESS}
        if failed := [task for task in tasks if task.id not in by_id]:
            later = self._join(self.app.GroupResult(header.id, failed))
            by_id.update(zip((task.id for task in failed), later, strict=True))
        return _nested(header, by_id)

    @stalls.waiting
    def _join(self, header: Any) -> list[Any]:
        """Return the results of a chord's tasks, given their `GroupResult`.  Raises if one of the tasks has failed."""
        with allow_join_result():
            try:
                return list(header.join_native(timeout=self.app.conf.result_chord_join_timeout, propagate=True))
            except exceptions.TimeoutError:
                # The timeout may be due to an outage of the queue, which must not fail the chord.  `ready` waits until
                # the outage is over, and then tells whether the results are really missing.
                if not header.ready():
                    raise
            return list(header.join(propagate=True))


def _has_groups(members: Iterable[Any]) -> bool:
    return any(isinstance(each, GroupResult) for each in members)


def _tasks_in(group: Any) -> Iterator[Any]:
    """Yield the `AsyncResult` of each task in a `GroupResult`, at any depth."""
    for each in group.results:
        yield from _tasks_in(each) if isinstance(each, GroupResult) else [each]


def _nested(group: Any, by_id: dict[str, Any]) -> list[Any]:
    """Return the tasks' results as lists that are nested like the `GroupResult`."""
    return [_nested(each, by_id) if isinstance(each, GroupResult) else by_id[each.id] for each in group.results]


def _left(until: float) -> float:
    return max(0.0, min(until - monotonic(), _INTERVAL_S))


def _failed(text: str, cause: BaseException) -> Exception:
    error: Exception = exceptions.ChordError(text)
    error.__cause__ = cause
    return error
