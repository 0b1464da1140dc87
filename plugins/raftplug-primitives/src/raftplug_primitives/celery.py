"""`Scheduler`: Celery beat in several processes, of which one sends the tasks.

celery -A shop beat -S raftplug_primitives.celery:Scheduler
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import NAMESPACE_URL, uuid5

import redis
from celery import beat
from celery.exceptions import ImproperlyConfigured
from celery.utils.time import maybe_make_aware
from kombu.exceptions import OperationalError

from raftplug import Client, urls
from raftplug.errors import ClusterError, InvalidArgument, RaftplugError
from raftplug.kit.internals import are_unchanged
from raftplug_primitives.arguments import ttl_of
from raftplug_primitives.contender import Holder
from raftplug_primitives.election import Election
from raftplug_primitives.maps import Map

__all__ = ["Scheduler"]

_logger = logging.getLogger("raftplug.primitives")

TOKEN: Final = "raftplug_token"
"""The header of each task with the token of the process that sent it."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_PAUSE_S: Final = 1.0
"""After a request that failed."""
_RESEND_S: Final = 5.0
"""Until a task that could not be sent is retried; other tasks are sent meanwhile."""


class Scheduler(beat.Scheduler):  # type: ignore[misc]  # Celery ships no types.
    """Celery's scheduler, which sends tasks only while its process leads an election.

    The group stores when each entry of the schedule last ran, so there is no schedule file, and the next leader sends
    what is overdue.  A run is stored after its task was sent: if the leader dies between the two, the next one sends
    the task again, with the same id.

    Celery's configuration names the group: `raftplug_redis`, `raftplug_group` ("default") and `raftplug_ttl` (10), the
    seconds after which a dead leader is replaced.  Applications that share a group need different names:
    `raftplug_name`, by default the name of the Celery app.  If the Redis is the broker's, and its URL has no options
    for TLS, `broker_use_ssl` applies.  Without `raftplug_redis` it connects where the commands do.

    Raises:
        ImproperlyConfigured: `raftplug_redis` is missing, and the environment names no cluster.
    """

    _election: Election
    _runs: Map
    _heap: list[Any] | None

    def __init__(self, app: Any, *arguments: Any, **options: Any) -> None:
        if not app.conf.get("raftplug_redis"):
            _require_environment()
        are_unchanged(
            "celery.beat:Scheduler",
            *("_heap", "_ensure_connected(self)", "populate_heap(self)", "producer", "connection"),
            *("apply_entry(self, entry, producer)", "apply_async(self, entry, producer, advance)"),
            otherwise="Celery beat may miss or repeat runs",
        )
        self._ttl = ttl_of(app.conf.get("raftplug_ttl", 10))
        self._client: Client | None = None
        self._resend_at: dict[str, float] = {}
        self._followed = 0  # The token of the last leader that was logged.
        super().__init__(app, *arguments, **options)

    def setup_schedule(self) -> None:
        super().setup_schedule()
        with self.app.connection_for_write() as broker:
            tasks = sorted((name, entry.task) for name, entry in self.schedule.items())
            application = broker.as_uri(), self.app.conf.task_default_queue, tasks  # The URI has no password.
        self._fingerprint = uuid5(NAMESPACE_URL, repr(application)).hex
        with suppress(ClusterError):  # `tick` retries; invalid settings stop beat here.
            self._connect()

    def tick(self, *arguments: Any, **options: Any) -> float:
        """Send a task that is due, or wait until this process leads.  Returns the seconds until the next call."""
        for name, when in list(self._resend_at.items()):
            if time.monotonic() >= when:
                del self._resend_at[name]
                self._heap = None
        try:
            self._connect()
            if not self._leads():
                return 0.0
            delay: float = max(0.0, super().tick(*arguments, **options))  # Celery subtracts a drift of 10 ms.
        except RaftplugError as error:
            _logger.warning("Celery beat is waiting for its raftplug group: %s", error)
        except OperationalError as error:
            _logger.warning("Celery beat is a standby until it can reach its broker: %s", error)
            self._resign()
            self.__dict__.pop("producer", None)
            if (broken := self.__dict__.pop("connection", None)) is not None:
                broken.collect()
        else:
            return min(delay, _PAUSE_S) if self._resend_at else delay
        self._heap = None
        return _PAUSE_S

    def populate_heap(self, *arguments: Any, **options: Any) -> None:
        """Plan all entries except those that wait for a retry, which would block the others."""
        super().populate_heap(*arguments, **options)
        self._heap = sorted(event for event in self._heap or () if event.entry.name not in self._resend_at)

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Send a task, and store the run only if it was sent."""
        if not self._election.is_leader():
            return  # This process was paused.  What it has planned is forgotten when it leads again.
        last = _microseconds(entry)
        options = {"task_id": str(uuid5(NAMESPACE_URL, f"{self._runs.name}/{entry.name}/{last}")), **entry.options}
        options["headers"] = {**(options.get("headers") or {}), TOKEN: self._election.token}
        _logger.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        stuck = threading.Timer(self._ttl, self._resign)  # A broker that hangs must not block the standbys too.
        stuck.start()
        try:
            self.apply_async(self.Entry(**dict(entry, options=options)), producer=producer, advance=False)
        except beat.SchedulingError as error:
            _logger.error("task %r was not sent and stays due: %s", entry.name, error)
            self.schedule[entry.name], self._heap = entry, None
            self._resend_at[entry.name] = time.monotonic() + _RESEND_S
            if isinstance(error.__context__, (OperationalError, *self.connection.connection_errors)):
                raise OperationalError(str(error.__context__)) from error
            return
        finally:
            stuck.cancel()
        self._store(entry.name, last, _microseconds(self.schedule[entry.name]))

    def close(self) -> None:
        """Let another process lead.  Celery calls it in a signal handler too, and then once more."""
        super().close()
        self._resign()

    def _connect(self) -> None:
        if self._client is None:
            conf = self.app.conf
            name = f"celery beat {conf.get('raftplug_name') or self.app.main}"
            server = _server(conf) if conf.get("raftplug_redis") else None
            group = conf.get("raftplug_group")
            client = Client(server) if group is None else Client(server, group)
            self._election = Election(client, name, self._fingerprint, ttl=self._ttl, release_on_close=True)
            self._runs = Map(client, name)
            self._client = client

    def _ensure_connected(self) -> Any:
        """Connect to the broker, or raise OperationalError.  Celery's own method would retry for an hour as leader."""
        return self.connection.ensure_connection(max_retries=0)

    def _resign(self) -> None:
        if self._client is not None:
            with suppress(RaftplugError):
                self._election.resign()

    def _follow(self, leader: Holder) -> None:
        """Log, once per leader, why this process sends nothing."""
        if leader.token == self._followed:
            return
        self._followed = leader.token
        if leader.value in (None, self._fingerprint):
            _logger.info("Celery beat is a standby: %s leads %r", leader.name, self._election.name)
        else:
            _logger.warning(
                "Celery beat sends no tasks: %s leads %r with a different schedule or broker. If that is another "
                "application, give each its own raftplug_name",
                leader.name,
                self._election.name,
            )

    def _leads(self) -> bool:
        """Whether this process leads.  If another one does, wait for its end, as long as Celery lets a tick wait."""
        election = self._election
        if not election.is_leader():
            for leader in election.observe(self.max_interval):
                if leader is None:
                    break
                self._follow(leader)
            else:
                return False
            self._ensure_connected()
            if not election.campaign(0):
                return False
            _logger.info("this process sends the tasks from now on")
            self._heap = None
        if self._heap is None:  # Celery plans all entries again.
            runs = self._runs.copy()
            for name in runs.keys() - self.schedule.keys():
                self._runs.pop(name)  # If the entry comes back, it is not overdue.
            for name, entry in self.schedule.items():
                # An entry that the group does not know begins now.
                ran = runs.get(name) or self._runs.setdefault(name, _microseconds(entry))
                entry.last_run_at = (_EPOCH + timedelta(microseconds=ran)).astimezone(self.app.timezone)
        return True

    def _store(self, name: str, last: int, run: int) -> None:
        """Replace the time of an entry's last run, unless another process has led meanwhile."""
        while True:
            try:
                if not self._runs.compare_and_set(name, last, run):
                    self._runs.setdefault(name, run)  # The program has added the entry.
                return
            except RaftplugError as error:
                _logger.warning("the run of %r is not stored yet: %s", name, error)
                time.sleep(_PAUSE_S)


def _require_environment() -> None:
    """Raise ImproperlyConfigured unless the variables or the file of raftplug's commands name a cluster."""
    try:
        Client().close()
    except InvalidArgument as error:
        raise ImproperlyConfigured(
            "raftplug_redis is missing in Celery's configuration: set it to the URL of the Redis that the raftplug "
            'group uses, such as app.conf.raftplug_redis = "redis://localhost:6379"'
        ) from error


def _server(conf: Any) -> Any:
    """Return `raftplug_redis`, which may be a copy of `broker_url`: then it needs the broker's settings for TLS too."""
    if not isinstance(conf.raftplug_redis, str):
        return conf.raftplug_redis
    url = conf.raftplug_redis.removeprefix("raftplug+")
    tls = conf.broker_use_ssl
    if not (tls and isinstance(tls, dict) and urls.scheme_of(url) in ("redis", "rediss")):
        return url
    try:
        own, brokers = urls.parse(url), urls.parse(conf.broker_write_url)
    except InvalidArgument:  # The broker has several URLs, or `Client` will name the fault.
        return url
    is_same_server = "redis" in brokers.scheme and (own.host, own.port or 6379) == (brokers.host, brokers.port or 6379)
    if not is_same_server or any(name.startswith("ssl") for name in own.options):
        return url
    tls = dict(tls)
    if isinstance(level := tls.get("ssl_cert_reqs"), str):
        tls["ssl_cert_reqs"] = level.lower().removeprefix("cert_")
    return redis.ConnectionPool.from_url(url, connection_class=redis.SSLConnection, protocol=3, **tls)


def _microseconds(entry: Any) -> int:
    """When an entry last ran, µs since 1970."""
    return (maybe_make_aware(entry.last_run_at) - _EPOCH) // timedelta(microseconds=1)  # type: ignore[no-any-return]
