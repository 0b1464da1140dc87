"""`Scheduler`: runs Celery beat in several processes, with only the elected one sending tasks.

celery -A shop beat -S raftplug_primitives.celery:Scheduler
"""

from __future__ import annotations

import logging
import re
import ssl
import threading
import time
from collections.abc import Mapping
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
"""The name of the task header that carries the sending process's fencing token."""
# A password in the login or the options of a URL, or in the arguments that a redis-py pool shows unmasked.
_PASSWORD: Final = re.compile(r"://[^/:@]*:[^/]+@|password=(?!None\b|<REDACTED>)[^&,)']")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_PAUSE_S: Final = 1.0
"""Seconds to pause after a failed request."""
_RESEND_S: Final = 5.0
"""Seconds before retrying a task that could not be sent.  Other tasks are sent in the meantime."""


class Scheduler(beat.Scheduler):  # type: ignore[misc]  # Celery ships no types.
    """A Celery beat scheduler that sends tasks only while its process is the leader of an election.

    The raftplug group stores when each schedule entry last ran, so there is no schedule file, and the next leader sends
    any overdue tasks.  A run is recorded after its task has been sent.  If the leader dies between those two steps, the
    next leader sends the task again, with the same task id.

    The scheduler reads these settings from Celery's configuration:

    - `raftplug_redis`: the Redis server that the group uses.  If it is the broker's server and the URL has no TLS
      options, `broker_use_ssl` applies.  Without this setting, the scheduler reads the same environment variables and
      configuration file as the `raftplug` command.
    - `raftplug_group`: the group's name; the default is "default".
    - `raftplug_ttl`: the seconds after which a dead leader is replaced; the default is 10.
    - `raftplug_name`: identifies the application; the default is the name of the Celery app.  Applications that share a
      group need different names.

    Raises:
        ImproperlyConfigured: `raftplug_redis` has a password, which Celery's reports would print; or it is missing, and
            the environment does not specify a cluster either.
    """

    _election: Election
    _runs: Map
    _heap: list[Any] | None

    def __init__(self, app: Any, *arguments: Any, **options: Any) -> None:
        """Read the settings, and check that the Celery internals on which this class relies have not changed."""
        if not app.conf.get("raftplug_redis"):
            _require_environment()
        elif _PASSWORD.search(repr(app.conf.raftplug_redis)):
            raise ImproperlyConfigured(
                "raftplug_redis has a password, which `celery report` and `celery inspect conf` would print: remove "
                "the setting, and put the URL into the environment variable RAFTPLUG_REDIS"
            )
        are_unchanged(
            "celery.beat:Scheduler",
            *("_heap", "_ensure_connected(self)", "populate_heap(self)", "producer", "connection"),
            *("apply_entry(self, entry, producer)", "apply_async(self, entry, producer, advance)"),
            otherwise="Celery beat may miss or repeat runs",
        )
        self._ttl = ttl_of(app.conf.get("raftplug_ttl", 10))
        self._client: Client | None = None
        self._is_closed = False
        self._resend_at: dict[str, float] = {}
        self._followed = 0  # The fencing token of the last leader that this standby has logged.
        super().__init__(app, *arguments, **options)

    def setup_schedule(self) -> None:
        """Load the schedule, compute a fingerprint of this application, and try to connect to the raftplug cluster.

        The leader publishes its fingerprint, so that a standby can warn if a different application uses its election.
        """
        super().setup_schedule()
        with self.app.connection_for_write() as broker:
            tasks = sorted((name, entry.task) for name, entry in self.schedule.items())
            application = broker.as_uri(), self.app.conf.task_default_queue, tasks  # The URI has no password.
        self._fingerprint = uuid5(NAMESPACE_URL, repr(application)).hex
        # Ignore an unreachable cluster, because `tick` connects again.  Invalid settings still raise, and stop beat.
        with suppress(ClusterError):
            self._connect()

    def tick(self, *arguments: Any, **options: Any) -> float:
        """Send a task that is due, or wait to become the leader.  Returns the seconds until the next call.

        Raises:
            SystemExit: `close` was called.  Celery's signal handler raises this itself, but Python discards the
                exception if the handler interrupts a finalizer, and beat would then campaign again.
        """
        delay = 0.0 if self._is_closed else self._tick(*arguments, **options)
        if self._is_closed:
            raise SystemExit
        return delay

    def _tick(self, *arguments: Any, **options: Any) -> float:
        for name, when in list(self._resend_at.items()):
            if time.monotonic() >= when:
                del self._resend_at[name]
                self._heap = None
        try:
            self._connect()
            if not self._leads():
                return 0.0
            # The delay may be negative, because Celery subtracts 10 ms from it to allow for drift.
            delay: float = max(0.0, super().tick(*arguments, **options))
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
        """Build Celery's heap of upcoming runs, but leave out the entries whose task could not be sent recently.

        Such an entry stays due until its retry, so it would sit at the top of the heap and block all other entries.
        """
        super().populate_heap(*arguments, **options)
        self._heap = sorted(event for event in self._heap or () if event.entry.name not in self._resend_at)

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Send an entry's task, and record the run only if the task was sent."""
        if not self._election.is_leader():
            return  # The process was paused and lost the leadership.  Its heap is rebuilt when it leads again.
        last = _microseconds(entry)
        options = {"task_id": str(uuid5(NAMESPACE_URL, f"{self._runs.name}/{entry.name}/{last}")), **entry.options}
        options["headers"] = {**(options.get("headers") or {}), TOKEN: self._election.token}
        _logger.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        # Resign if sending takes a whole TTL: a hung broker connection must not block the standbys too.
        stuck = threading.Timer(self._ttl, self._resign)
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
        """Resign, so that another process can lead.  Celery may call this twice: in a signal handler, then again."""
        self._is_closed = True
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
        """Connect to the broker, or raise OperationalError without retrying.

        Celery's own implementation would retry for an hour, during which this process would remain the leader.
        """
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
        """Try to become the leader, and return whether this process is the leader.

        If another process leads, first wait up to Celery's `max_interval` for its leadership to end.

        The raftplug group stores when each schedule entry last ran.  The leader copies those times into its schedule
        whenever Celery is about to rebuild its heap of upcoming runs.
        """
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
        if self._heap is None:  # Celery is about to rebuild its heap from `last_run_at`.
            runs = self._runs.copy()
            for name in runs.keys() - self.schedule.keys():
                self._runs.pop(name)  # So that a removed entry is not overdue if it is added again.
            for name, entry in self.schedule.items():
                # An entry that the group has no record of starts its schedule now.
                ran = runs.get(name) or self._runs.setdefault(name, _microseconds(entry))
                entry.last_run_at = (_EPOCH + timedelta(microseconds=ran)).astimezone(self.app.timezone)
        return True

    def _store(self, name: str, last: int, run: int) -> None:
        """Change an entry's stored run time from `last` to `run`, retrying until the group responds.

        If another leader has stored a different time in the meantime, that time is kept.
        """
        while True:
            try:
                if not self._runs.compare_and_set(name, last, run):
                    self._runs.setdefault(name, run)  # An entry added at run time has no stored run yet.
                return
            except RaftplugError as error:
                _logger.warning("the run of %r is not stored yet: %s", name, error)
                time.sleep(_PAUSE_S)


def _require_environment() -> None:
    """Raise ImproperlyConfigured unless raftplug's environment variables or configuration file specify a cluster."""
    try:
        Client().close()
    except InvalidArgument as error:
        raise ImproperlyConfigured(
            f"raftplug_redis is missing in Celery's configuration, and the environment does not replace it ({error}): "
            'correct the environment, or set app.conf.raftplug_redis to a URL such as "redis://localhost:6379"'
        ) from error


def _server(conf: Any) -> Any:
    """Return the server argument for `Client`, based on the `raftplug_redis` setting.

    The setting may be a copy of `broker_url`.  If it names the broker's server and has no TLS options of its own,
    return a connection pool that uses the broker's TLS settings.
    """
    if not isinstance(conf.raftplug_redis, str):
        return conf.raftplug_redis
    url = conf.raftplug_redis.removeprefix("raftplug+")
    tls = conf.broker_use_ssl
    if not (tls and isinstance(tls, Mapping) and urls.scheme_of(url) in ("redis", "rediss")):
        return url
    try:
        own, brokers = urls.parse(url), urls.parse(conf.broker_write_url)
    except InvalidArgument:  # The broker has several URLs, or the URL is invalid, which `Client` will report.
        return url
    is_same_server = "redis" in brokers.scheme and (own.host, own.port or 6379) == (brokers.host, brokers.port or 6379)
    if not is_same_server or any(name.startswith("ssl") for name in own.options):
        return url
    tls = dict(tls)
    if isinstance(level := tls.get("ssl_cert_reqs"), str):
        tls["ssl_cert_reqs"] = level.lower().removeprefix("cert_")
    # redis-py verifies the host name by default only from 6.0 on.
    tls.setdefault("ssl_check_hostname", tls.get("ssl_cert_reqs", "required") not in (None, "none", ssl.CERT_NONE))
    return redis.ConnectionPool.from_url(url, connection_class=redis.SSLConnection, protocol=3, **tls)


def _microseconds(entry: Any) -> int:
    """Return the time at which a schedule entry last ran, in microseconds since 1970."""
    return (maybe_make_aware(entry.last_run_at) - _EPOCH) // timedelta(microseconds=1)  # type: ignore[no-any-return]
