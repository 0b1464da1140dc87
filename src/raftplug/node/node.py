"""`Node`: opens the storage and the transport, and runs the loop of a node in a thread."""

from __future__ import annotations

import contextlib
import logging
import os
import random
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any

from raftplug import codec, system
from raftplug import core as chosen_core
from raftplug._base.constants import LINEARIZABLE, NEVER, Consistency
from raftplug._base.ids import Id, as_known, check_group, check_id, check_ids, listed
from raftplug._base.metering import WEIGHT, nothing
from raftplug._base.settings import Settings, settings_of
from raftplug._compat.deprecations import StatusRow
from raftplug._machine.adapters import view_of
from raftplug._util import forks, threads
from raftplug._util.foreign import described, is_interrupt, notes_of, short, text_of, type_name
from raftplug._util.reporters import Reporter, collecting
from raftplug._util.threads import Executor, Worker
from raftplug.arguments import check_consistency, seconds
from raftplug.core import Future, decode, encode, ends_at
from raftplug.core.bulk import Request, gather, proposals
from raftplug.errors import (
    InvalidArgument,
    InvariantViolated,
    MachineFailed,
    Overloaded,
    RaftplugError,
    TooLarge,
    Unavailable,
)
from raftplug.facade import Steps, coroutine, sync
from raftplug.identity import facts
from raftplug.identity.verdicts import Join, Restart
from raftplug.node.assembly import Executors
from raftplug.node.loop import NodeLoop
from raftplug.node.loop_thread import LoopThread
from raftplug.node.machines import Machines
from raftplug.node.monitoring.events import Event, Events, Subscription
from raftplug.node.monitoring.health import Host
from raftplug.node.registry.registry import Declared
from raftplug.node.shutdown import LIMIT_US, Shutdown
from raftplug.node.start.founding import Founding, looks
from raftplug.node.start.joining import ClusterFound
from raftplug.node.start.residence import Residence, place_of
from raftplug.plugins import Plugins, default
from raftplug.problems import Problem
from raftplug.replica.apply import results
from raftplug.replica.apply.applier import Query
from raftplug.replica.apply.pace import used_by_thread
from raftplug.replica.driver import Driver
from raftplug.storage.directory import path_of
from raftplug.storage.interface import Storage
from raftplug.storage.place import note_place
from raftplug.transport.cluster import Cluster, Servers, transport_url, with_defaults
from raftplug.transport.key_policy import unsigned
from raftplug.transport.memory import MemoryCluster, clock_of
from raftplug.urls import REDIS_SCHEMES, Several, scheme_of
from raftplug.wire.cluster_key import KeyInput, cluster_keys
from raftplug.wire.description import cluster_name

if TYPE_CHECKING:
    from raftplug.node.services import Services

_logger = logging.getLogger("raftplug")
_REDIRECT_S = 0.1  # After a hand-over: requests that still arrive are answered with the new leader's id.
_ANNOUNCE_S = 0.5  # While rivals run.
_FINISH_S = 5.0  # `stop` waits so long for state machines, and then for observers and callbacks.


class Node(forks.OfOneProcess):
    """A member of a cluster, in this process.  Any thread may call its methods.

    ::

        with raftplug.Node("n1", peers=["n1"], redis="redis://localhost:6379", data_dir="n1",
                           state_machine=Counter(), bootstrap=True) as node:
            node.propose({"add": 1}).result(timeout=5)
            node.read(lambda counter: counter.value)

    One node can carry many groups, with one transport, one store and one thread for all of them::

        with raftplug.Node("n1", peers=["n1"], redis="redis://localhost:6379", data_dir="n1",
                           groups={"accounts": Accounts(), "names": "kv"}, bootstrap=True) as node:
            node.propose({"op": "put", "key": "a", "value": 1}, group="names").result(timeout=5)

    It is a context manager, also for `async with`.  After `start` it belongs to its process: in a forked child every
    method raises InvalidArgument.  State machines and queries must not wait: there `read`, `status`, and `result` of a
    future that is not done, raise InvalidArgument.  Callbacks of futures and observers may call every method.

    Args:
        id: the node's id: an integer, or up to 64 letters, digits, '.', '_' and '-', but not only digits.
        peers: the ids of the initial voters, including this node.  Used only with `bootstrap`; afterwards the
            membership in the log applies.
        url: the transport's URL: redis://, rediss://, unix://, or a plugin's scheme.  A redis-py client or pool, or a
            list of independent servers, is also accepted.
        redis: an alias of `url`.
        data_dir: the directory that holds this node's durable state; one process at a time.
        state_machine: the state machine, or a factory of it that requires some of `node_id`, `group`, `directory` and
            `options`: `start` calls that factory, and `stop` calls the machine's `close`.
        machine: the name of a plugin that provides the state machine, instead of `state_machine`.
        group: the group's name.
        groups: maps each group's name to its state machine or a plugin's name, instead of the three arguments above.
            The first group is the default of all methods.
        machine_options: the `options` for the factories, by group: `{"default": {"cache_mb": 64}}`.
        bootstrap: create the cluster unless it exists; give every first member the same peers and groups.  It may stay
            set: in a used directory it only adds the groups that are missing, on the cluster's present members.
        auto_join: on a new directory, join the existing cluster through its quorum, also in place of a lost directory
            of this id.  With `bootstrap`, the cluster is founded once all `peers` run, and `id` need not be among them.
        join: on a new directory, become a member of the cluster that serves the group, once `Client.change_members` or
            `raftplug members add` names this node.
        take_over: start although this directory is refused in favor of another cluster under this prefix, whose nodes
            then stop.  Give it for one start only.
        prefix: the prefix of every Redis key.
        settings: timeouts and limits; the defaults suit a local network.
        key: the cluster's key, at least 16 bytes, the same for every node and client; or two while it is rotated: the
            first signs, both verify.  None takes RAFTPLUG_CLUSTER_KEY.  Without any, a Redis must be on a loopback
            address or a unix socket.
        cluster: the cluster's name, such as "prod": a node or client of another name is refused.  None takes
            RAFTPLUG_CLUSTER, if that is set.  Or an open transport, in place of `url`.
        renamed: the new name of a state machine, of its class, or of the cluster, by the old one: `{"Bank": "Ledger"}`.
            Without it, data that was written under another name is refused.
        storage: an open storage, in place of `data_dir`.
        plugins: the source of state machines, transports, services and observers; by default the installed plugins.
        serve: URLs that plugins serve while the node runs, such as `beanstalkd://0.0.0.0:11300?group=jobs`; without
            `group=` for the first group that the service can serve.  See `raftplug.node.services`.

    Raises:
        InvalidArgument, UnknownMachine: an argument is invalid.
    """

    REMEDY = "make a new one after the fork, with a data directory of its own, or use a raftplug.Client there"
    _scratch: str | None = None  # Without a data directory: where state machines may keep files, in a test.

    def __init__(
        self,
        id: Id,
        *,
        peers: Sequence[Id] = (),
        url: Servers | None = None,
        redis: Servers | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        state_machine: Any = None,
        machine: str | None = None,
        group: str = "default",
        groups: Mapping[str, Any] | None = None,
        machine_options: Mapping[str, Mapping[str, Any]] | None = None,
        bootstrap: bool = False,
        join: bool = False,
        auto_join: bool = False,
        take_over: bool = False,
        prefix: str = "raftplug",
        settings: Settings | None = None,
        key: KeyInput | None = None,
        cluster: str | Cluster | None = None,
        storage: Storage | None = None,
        plugins: Plugins | None = None,
        serve: Sequence[str] = (),
        renamed: Mapping[str, str] | None = None,
    ) -> None:
        self.id = check_id(id)
        name, cluster = cluster_name(cluster), None if isinstance(cluster, str) else cluster
        renamed = {} if renamed is None else renamed
        if not isinstance(renamed, Mapping) or not all(type(each) is str for each in (*renamed, *renamed.values())):
            raise InvalidArgument('renamed= needs the new name by the old one, such as {"Bank": "Ledger"}')
        self._url = transport_url(url, redis, cluster)
        if (data_dir is None) == (storage is None):
            raise InvalidArgument("give data_dir=, a data directory, or storage=: a node needs durable storage")
        if groups is None:
            if (state_machine is None) == (machine is None):
                raise InvalidArgument(
                    "give either state_machine=, a state machine, or machine=, the name of an installed one"
                )
            groups = {check_group(group): state_machine if machine is None else machine}
        elif state_machine is not None or machine is not None or not isinstance(groups, Mapping) or not groups:
            raise InvalidArgument("groups= must map at least one group to its state machine")
        for each in groups:
            check_group(each)
        self._plugins = plugins or default()
        self._clock = clock_of(self._url, cluster)
        self._now_us = self._clock.now_us or chosen_core.now_us
        self._events = Events(id, self._plugins, self._clock)
        if data_dir is not None:
            system.require_posix()
        self._data_dir = None if data_dir is None else path_of(data_dir)
        self._machines = Machines(groups, machine_options or {}, self._plugins, self._data_dir or self._scratch)
        self.group = next(iter(self._machines))
        """The default group of all methods."""
        self._reporters: set[Reporter] = set()
        self._services: Services | None = None
        if serve:
            from raftplug.node.services import Services  # Imported here: only services need asyncio.

            self._services = Services(self, serve, self._machines, self._plugins, self._reporters)
        self._settings = settings_of(settings)
        self._keys = list(cluster_keys(key))  # Shared with the loop; `rotate_key` changes it in place.
        self._key = key
        own = "memory://" if isinstance(cluster, MemoryCluster) else f"{type(cluster).__name__}://"
        self._unsigned = unsigned(own if self._url is None else self._url, self._keys)
        self._cluster = cluster
        self._storage = storage
        declared = facts.Declared(
            id=self.id,
            peers=check_ids(peers),
            groups=dict.fromkeys(self._machines),
            bootstrap=bootstrap,
            join=join,
            auto_join=auto_join,
            take_over=take_over,
            name=name,
        )
        self._founding = Founding(declared, self._keys, self._clock, cluster, self._open_cluster)
        self._declared = Declared(
            cluster=name,
            plugins=self._machines.names,
            renamed=dict(renamed),
            may_bootstrap=bootstrap,
            services=list if self._services is None else self._services.urls,
        )
        self._prefix = prefix
        self._residence = Residence(self._clock.wall_ms, self._data_dir, place_of(self._url or "", prefix))
        self._loop: NodeLoop | None = None
        self._thread: LoopThread | None = None
        self._workers: dict[str, Worker] = {}  # By group: the threads of slow state machines.
        self._callbacks = Worker(f"raftplug-callbacks-{self.id}", clock=self._clock)
        self._shutdown: Shutdown | None = None
        self._stopping = False
        self._is_idle = False  # After the stop: no state machine is still at work.
        self.failure: BaseException | None = None
        """The error that stopped the node; None while it runs, and after `stop`."""
        self.reload_error: str | None = None
        """Set it while the program cannot reload a file, such as that of the key: `status` reports `reload_failed`."""
        forks.follow(self)

    def forked(self) -> None:
        """In a forked child: refuse all calls, if the node was started or has observers."""
        if self._thread is not None or self._events.has_threads():
            super().forked()
            self.failure, self._stopping = self._refused, True

    # ---------------------------------------------------------- start and stop

    def start(self) -> Node:
        """Open the storage and the transport, and run.  Does not wait for an election.

        Raises:
            WrongDirectory, DirectoryInUse, Corrupt, StorageError: the data directory cannot be used: for example, it
                holds another state machine's data, or is a copy of a node that runs.
            MachineFailed: a state machine does not accept the stored snapshot.
            TransportError: the Redis is not usable, or the cluster to join was not found.  If its `may_pass` is true,
                nothing was written and `start` may be called again, as `raftplug node` does.
            Unavailable: no thread could be started.
            InvalidArgument: the node was started before, the directory lacks one of the groups, or a factory failed.
        """
        self._require_own_process()
        if self._thread is not None:
            raise InvalidArgument("a node can be started only once: create a new one")
        storage = self._storage or self._founding.open(self._data_dir or "")
        self.id = as_known(self.id, [storage.identity.node])  # 1 and "1": the stored form wins.
        store = Worker(f"raftplug-store-{self.id}", may_wait=False, clock=self._clock)
        loop: NodeLoop

        def run() -> None:
            nonlocal loop
            while not self._stopping:
                try:
                    self._run(loop, thread)
                except ClusterFound as found:
                    loop = self._move(loop, found.args[0], storage, store, thread)

        thread = self._thread = LoopThread(
            f"raftplug-{self.id}",
            run=run,
            end=lambda error: self._end(loop, storage, store, error),
            hand_back=lambda done, error: loop.call(None, done, error),
            patience_s=self._settings.heartbeat_ms / 2000,
            callbacks=self._callbacks,
            clock=self._clock,
        )
        cluster, carried = self._cluster, storage.groups()
        try:
            if self._data_dir is None:  # Such a storage writes new groups at once.
                self._founding.check_added(carried, lambda group: False)
            self._founding.check_used(storage, self._data_dir, self._residence)
            if cluster is None:
                cluster = self._open_cluster(self.id, storage.identity.names_digest)
                for problem in (cluster.examine_server() or {}).get("problems", ()):
                    _logger.warning("%s", problem)
            store.start()
            thread.prepare()
            if self._services is not None:
                self._services.prepare()
            self._founding.create_groups(storage)
            with self._machines.opening(self.id):
                loop = self._make_loop(storage, cluster, store, thread)
                self._founding.check_added(carried, loop.registry.groups.is_listed)
                self._founding.check_first(storage)
                if self._founding.verdict == Restart(has_rivals=True):
                    self._outlast_rivals(loop)
                self._loop = loop
                storage.begin()  # Last: a start that is refused has written nothing.
        except BaseException as error:
            self._stop_services()
            thread.cancel()
            self._thread = None
            store.stop()
            if cluster is not None:
                cluster.close()
            storage.close()
            if isinstance(error, MachineFailed) and self._data_dir is not None:
                raise MachineFailed(f"{self._data_dir}: {error}") from error.__cause__
            raise
        if left := loop.registry.groups.forgotten():
            _logger.warning("the data directory has groups that were not given, and are not started: %s", listed(left))
        if self._unsigned is not None:
            _logger.warning("%s", self._unsigned)
        if self._data_dir is not None:
            note_place(self._data_dir, storage.identity.nonce)
        self._residence.settle(storage.identity.cluster_id)
        if self._founding.declared.take_over:
            _logger.warning("%s displaces any other cluster under this prefix: remove take_over=True now", self.id)
        self._storage = storage
        self._cluster = cluster
        self._clock.follow(self._idle_until)
        thread.start()
        if self._services is not None:
            self._services.start()
        return self

    def _outlast_rivals(self, loop: NodeLoop) -> None:
        """Announce this node, but serve nothing, until the nodes that must give way have stopped."""
        due = seen = 0.0
        for passed in looks(loop.cluster, self._clock):
            verdict = loop.joining.read(self._now_us())
            seen = seen if verdict == Restart() else passed
            is_alone = verdict == Restart() and passed >= seen + self._founding.blind_s
            if isinstance(verdict, Join) or (is_alone and loop.cluster.directory_is_complete()):
                return
            if passed >= due:
                due = passed + _ANNOUNCE_S
                loop.announce(self._now_us())
        _logger.error("nodes of a rival cluster still run, perhaps of a release up to 0.3.0: stop them")

    def _make_loop(self, storage: Storage, cluster: Cluster, store: Worker, thread: LoopThread) -> NodeLoop:
        loop = NodeLoop(
            storage=storage,
            cluster=cluster,
            machines=dict(self._machines),
            settings=self._settings,
            executors=Executors(
                commit=store.submit,
                commit_here=thread.execute,
                apply=thread.execute,
                own_thread=self._new_worker,
                used=used_by_thread(lambda: thread.held_up_us),
            ),
            clock=self._now_us,
            generator=random.Random(storage.identity.nonce),
            wall_ms=self._clock.wall_ms,
            on_event=self._events.publish,
            is_watched=self._events.is_watched,
            keys=self._keys,
            declared=self._declared,
        )
        loop.joining.declared, loop.joining.residence = self._founding.declared, self._residence
        loop.joining.past = self._founding.past
        loop.joining.own()  # Marks the ends of the logs.
        if self._founding.declared.auto_join:
            loop.joining.automate()
        loop.joining.may_move, loop.joining.renewable = self._url is not None, self._machines.renewable
        if self._services is not None:
            loop.services = self._services.status
        scheme = scheme_of(self._url) if self._url else None
        loop.health.host = Host(
            data_dir=self._data_dir,
            transport="redis" if scheme in REDIS_SCHEMES else scheme,
            auto_join=self._founding.declared.auto_join,
            reporters=self._reporters,
            problems=self._problems,
        )
        return loop

    def _problems(self) -> list[Problem]:
        problems = [] if self._services is None else self._services.problems()
        error = self.reload_error
        return [*problems, Problem("reload_failed", f"reload failed: {error}")] if error else problems

    def _move(self, before: NodeLoop, names: bytes, storage: Storage, store: Worker, thread: LoopThread) -> NodeLoop:
        """Replace the loop of a node without data by one at the address of the cluster that it has found."""
        _logger.warning("%s has no data, and joins the cluster that it has found", self.id)
        before.close()
        if before.cluster_id is not None:
            self._machines.renew(self.id)
        storage.start_over(names, codec.encode(chosen_core.Configuration(()).plain()))
        before.cluster.close()  # First: a transport that listens needs its port again.
        before.cluster = Cluster()  # What `_end` closes, should the rest fail.
        before.cluster = cluster = self._open_cluster(self.id, storage.identity.names_digest)
        loop = self._make_loop(storage, cluster, store, thread)
        loop.continue_after(before)
        self._loop, self._cluster = loop, cluster
        return loop

    def stop(self) -> None:
        """Stop: end the services, transfer leadership, snapshot each group, and close the storage and transport.

        Pending futures end with OutcomeUnknown.  It waits at most 5 seconds for the services, for the snapshots while
        they make progress, until the node has stopped, then at most 5 seconds for observers and callbacks of futures,
        unless one of these calls it.  In a state machine or a query it returns at once.
        """
        self._require_own_process()
        thread, loop = self._thread, self._loop
        if thread is None or loop is None or sys.is_finalizing():  # In the last case its threads are frozen.
            self._stopping = True
            return
        if not threads.here.may_wait:
            with contextlib.suppress(Unavailable):
                self._clock.start(f"raftplug-stop-{self.id}", self.stop)
                return
            self._stopping = True  # Without a hand-over of leadership, which would wait.
            loop.cluster.wake()
            return
        self._stop_services(_FINISH_S)
        self._hand_over(loop)
        self._save(loop, thread)
        self._stopping = True
        loop.cluster.wake()
        thread.join()
        self._finish_observers()

    def _stop_services(self, timeout_s: float = 0.0) -> None:
        if self._services is not None:
            self._services.stop(timeout_s)

    def _hand_over(self, loop: NodeLoop) -> None:
        """Transfer leadership, so that stopping costs no election timeout (Ongaro 2014 §3.10)."""
        if self._stopping or self.failure is not None:
            return
        over: list[Driver] = []

        def begin() -> None:
            for driver in loop.drivers.values():
                with contextlib.suppress(RaftplugError):
                    if driver.leader == self.id:
                        loop.mark_ready(driver)
                    driver.raft.transfer(None)
                    over.append(driver)
            begun.set()

        begun = self._clock.event()
        loop.call(None, begin)
        until = self._clock.monotonic() + self._settings.election_timeout_ms / 1000
        begun.wait(self._settings.election_timeout_ms / 1000)
        while self._clock.monotonic() < until and any(driver.leader in (None, self.id) for driver in over):
            self._clock.sleep(0.002)
        if over:
            self._clock.sleep(_REDIRECT_S)

    def _save(self, loop: NodeLoop, thread: LoopThread) -> None:
        """Leave a snapshot of each group, so that the next start replays no entry: see `shutdown`."""
        if self._stopping or self.failure is not None:
            return
        # In case the loop hangs.  Pauses are counted, since a snapshot's call may hold the GIL for longer than this.
        done, left_s = self._clock.event(), LIMIT_US / 1e6 + 1

        def step() -> None:
            nonlocal left_s
            if done.is_set() or loop.calls.closed:
                done.set()
                return
            if self._shutdown is None:
                self._shutdown = Shutdown(loop)
            if self._shutdown.step():
                done.set()
            left_s = self._shutdown.patience_us / 1e6 + 1

        pause_s = 0.002 + 0.00002 * len(self._machines)  # A step looks at every group.
        while left_s > 0 and self.failure is None and not self._stopping and not thread.join(0):
            left_s -= pause_s
            loop.call(None, step)
            if done.wait(pause_s):
                break
        done.set()
        unsaved = {} if self._shutdown is None else dict(self._shutdown.unsaved)
        for reason in dict.fromkeys(unsaved.values()):
            groups = listed(group for group in unsaved if unsaved[group] == reason)
            text = "node %s made no final snapshot of %s, because %s: the next start replays the log"
            _logger.warning(text, self.id, groups, reason)

    def join(self, timeout: float | None = None) -> bool:
        """Wait until the node has stopped, at most `timeout` seconds (None: no limit).  Returns whether it has.

        Raises:
            InvalidArgument: `timeout` is not a number of seconds, or a state machine or a query called this.
        """
        self._require_own_process()
        limit = seconds(timeout, past=True)
        threads.require_waiting("join", "another thread")
        if self._thread is not None:
            if not self._thread.join(None if limit is None else min(limit, threading.TIMEOUT_MAX)):
                return False
            self._finish_observers()
        return True

    def __enter__(self) -> Node:
        return self.start()

    def __exit__(self, kind: object, *_: object) -> None:
        if (
            self._refused is None or kind is None
        ):  # A forked child that ends by an error, or sys.exit, keeps that error.
            self.stop()

    async def __aenter__(self) -> Node:
        return await threads.opened(self.start, self.stop)

    async def __aexit__(self, kind: object, *_: object) -> None:
        if self._refused is not None:
            self.__exit__(kind)  # In a forked child the asyncio loop is the parent's.
        else:
            await threads.beside(self.stop)

    # ------------------------------------------------------------------- use

    def propose(self, transition: Any, *, timeout: float | None = 10.0, group: str | None = None) -> Future:
        """Propose a transition on any node; it is executed exactly once or not at all.

        Args:
            transition: plain data.
            timeout: the longest time until the future completes, in seconds; None means no limit.
            group: the group's name; by default the node's first group.

        Returns: a future of the result of `apply_transition`.  Its errors: TransitionFailed (the state machine raised);
        OutcomeUnknown; and, if the transition is certainly not executed, NotLeader, Unavailable or Overloaded.

        Raises:
            InvalidTransition, TooLarge, Overloaded, Unavailable: nothing was proposed.
            InvalidArgument: nothing was proposed: no such group, or `timeout` is not a number of seconds.
        """
        encoded = encode(transition)
        if len(encoded) > self._settings.max_transition_bytes:
            raise self._too_large(encoded)
        loop = self._enter(len(encoded), "write", group)
        future: Future = loop.calls.propose(self._driver(loop, group), encoded, timeout)  # type: ignore[assignment]
        return future

    def _propose_many(
        self,
        transitions: Iterable[Any],
        *,
        timeout: float | None = 10.0,
        group: str | None = None,
        return_exceptions: bool = False,
    ) -> Steps[list[Any]]:
        """Propose many transitions, wait until all have completed, and return their results in the same order.

        Unlike `propose`, it blocks.  Its arguments and errors are those of `Client.propose_many`; `group` defaults to
        the node's first group.
        """
        driver = self._driver(self._running(), group)
        seconds(timeout)

        def send(requests: list[Request]) -> None:
            loop, until = self._running(), ends_at(self._now_us(), timeout)
            for encoded, future, *_ in requests:
                if len(encoded) > self._settings.max_transition_bytes:
                    future.set_exception(self._too_large(encoded))
                else:
                    loop.propose(driver, encoded, future, until)

        return (yield from gather(proposals(transitions), send, self._settings, return_exceptions))

    propose_many = sync(_propose_many)
    propose_many_async = coroutine(_propose_many)

    def read_async(
        self,
        query: Any,
        *,
        timeout: float | None = 5.0,
        group: str | None = None,
        consistency: Consistency = LINEARIZABLE,
    ) -> Future:
        """As `read`, but returns a future."""
        encoded = b"" if callable(query) else encode(query)
        look = (lambda machine: query(view_of(machine))) if callable(query) else _asking(encoded)
        if iscoroutinefunction(query):
            raise InvalidArgument("a read function must not be async")
        level = check_consistency(consistency)
        until = ends_at(self._now_us(), timeout)
        weight = 0 if query is nothing else WEIGHT.get()
        loop = self._enter(len(encoded), "read" if weight else None, group)
        future = Future()
        future.note_weight(weight)
        driver = self._driver(loop, group)
        loop.call(driver, driver.read, look, future, until, level, len(encoded))
        return future

    def read(
        self,
        query: Any,
        *,
        timeout: float | None = 5.0,
        group: str | None = None,
        consistency: Consistency = LINEARIZABLE,
    ) -> Any:
        """Read linearizably: the state includes every transition acknowledged before the call (Ongaro 2014 §6.4).

        Args:
            query: a function that is called with the state machine, must not change it, and must keep no reference to
                it; or plain data, the argument of the machine's `query`.
            timeout: the longest wait, in seconds; None means no limit.
            group: the group's name; by default the node's first group.
            consistency: "linearizable"; or a weaker one.  "lease": a leader with a valid lease answers without a round
                to the others; it needs `Settings.lease_ms` on every node, and bounded clock drift.  "stale": the state
                that this node has applied, of any age but never older than one that it has served; it needs no leader.

        Returns: the result of the function, or of `query`.

        Raises:
            QueryFailed: the function, or `query`, raised.
            InvalidTransition: the query is not plain data.
            Unavailable: no leader confirmed the read in time.
            Overloaded: too many reads wait on this node.
            InvalidArgument: no such group, `timeout` is not a number of seconds, or a state machine called this.
        """
        limit = seconds(timeout)
        threads.require_waiting("read", "read_async")
        try:
            future = self.read_async(query, timeout=limit, group=group, consistency=consistency)
            return future.result(None if limit is None else limit + 1.0)
        except TimeoutError as error:
            if is_interrupt(error):
                raise
            raise Unavailable("this node is too busy to answer the read in time") from None

    def wait_async(self, query: Any, *, timeout: float | None = 10.0, group: str | None = None) -> Future:
        """Long-poll a query until the state machine returns something other than `Wait`; see `StateMachine.query`.

        The first evaluation is linearizable.  Later ones use this node's local state, each time it changes.

        Args:
            query: plain data.
            timeout: seconds after which the future gets the value inside the `Wait`; None means no limit.
            group: the group's name; by default the node's first group.

        Returns: a future of the answer.  Its errors are those of `read`, and Overloaded.

        Raises:
            InvalidTransition, InvalidArgument, Unavailable: the query was not submitted.
        """
        encoded = encode(query)
        until = ends_at(self._now_us(), timeout)
        loop, future = self._enter(len(encoded)), Future()
        driver = self._driver(loop, group)
        loop.call(driver, driver.wait, encoded, future, until)
        return future

    def subscribe(self, *kinds: str, callback: Callable[[Event], object] | None = None) -> Subscription:
        """Subscribe to this node's events; see `raftplug.Event`.  It may be called before `start`.

        Args:
            kinds: kinds of events, such as "leader_changed"; by default all.
            callback: called with each event, in its own thread; without one, iterate over the subscription.

        Raises:
            InvalidArgument: there is no such kind of event, or the callback is no plain function.
            Unavailable: no thread could be started for the callback.
        """
        self._require_own_process()
        return self._events.subscribe(kinds, callback)

    def status(self, group: str | None = None) -> dict[str, Any]:
        """Return this node's row of `raftplug status` for a group, by default the first one.

        Raises:
            Unavailable: the node does not run, or did not answer within 5 seconds.
            InvalidArgument: no such group, or a state machine or a query called this.
        """
        threads.require_waiting("status", "raftplug status, from outside")
        try:
            row: dict[str, Any] = self.status_async(group).result(5.0)
        except TimeoutError as error:
            if is_interrupt(error):
                raise
            raise Unavailable("this node is too busy to answer") from None
        return StatusRow(row)

    def status_async(self, group: str | None = None) -> Future:
        """As `status`, but returns a future."""
        loop, future = self._running(), Future()
        driver = self._driver(loop, group)
        loop.call(None, lambda: future.set_result(driver.status()))
        return future

    def standby(self, reason: Callable[[], str] = lambda: "starting") -> contextlib.AbstractContextManager[None]:
        """A context manager around the attempts to `start`: services answer health checks until one succeeds.

        Args:
            reason: returns why the node is not ready, without secrets.
        """
        return contextlib.nullcontext() if self._services is None else self._services.standby(reason)

    def rotate_key(self, key: KeyInput) -> None:
        """Replace the cluster key without a restart.  With two keys, the first signs and both verify.

        Raises:
            InvalidArgument: the key is invalid, or the node was created without one.
        """
        self._require_own_process()
        keys, loop = cluster_keys(key), self._loop
        if not (keys and self._keys):
            raise InvalidArgument("adding or removing the cluster key needs a restart")
        self._key, self._keys[:] = key, keys
        if loop is not None:
            loop.call(None, loop.sign_with, self._keys)

    def client_options(self) -> dict[str, Any]:
        """Return the arguments for a client of this cluster: `Client(group=…, **node.client_options())`.

        They include the cluster key.  Services use them to read the cluster's status or to change its membership.

        Raises:
            InvalidArgument: the node was given an open transport, which it does not share.
        """
        if self._url is None:
            raise InvalidArgument("this node was given an open transport with cluster=: open another one for a client")
        return {
            "url": list(self._url.urls) if isinstance(self._url, Several) else self._url,
            "prefix": self._prefix,
            "settings": self._settings,
            "key": self._key,
            "plugins": self._plugins,
            **({"cluster": self._declared.cluster} if self._declared.cluster else {}),
        }

    @property
    def settings(self) -> Settings:
        """The settings that this node runs with."""
        return self._settings

    @property
    def leader(self) -> Id | None:
        """The id of the first group's leader, as far as this node knows; None if it knows none."""
        return self.leaders()[self.group] if self._loop is not None else None

    @property
    def is_leader(self) -> bool:
        """Whether this node leads the first group, as far as it knows."""
        return self.leader == self.id

    def leaders(self) -> dict[str, Id | None]:
        """The id of each group's leader, by group, as far as this node knows."""
        self._require_own_process()
        drivers = self._loop.drivers if self._loop is not None else {}
        return {group: drivers[group].leader if group in drivers else None for group in self._machines}

    # -------------------------------------------------------------- internal

    def _too_large(self, encoded: bytes) -> TooLarge:
        limit = self._settings.max_transition_bytes
        return TooLarge(f"the transition has {len(encoded)} bytes, the limit is {limit} (max_transition_bytes)")

    def _driver(self, loop: NodeLoop, group: str | None) -> Driver:
        name = self.group if group is None else group
        driver = loop.drivers.get(name) if type(name) is str else None
        if driver is None:
            raise InvalidArgument(f"this node does not host group {short(name)}; it hosts: {listed(loop.drivers)}")
        return driver

    def _running(self) -> NodeLoop:
        self._require_own_process()
        if self._loop is None or self._stopping or self.failure is not None:
            raise Unavailable("this node is not running" + (f": {text_of(self.failure)}" if self.failure else ""))
        return self._loop

    def _enter(self, size: int = 0, kind: str | None = None, group: str | None = None) -> NodeLoop:
        """The loop, if it accepts one more call of `size` bytes.  A refused request of a `kind` is counted."""
        loop = self._loop
        if loop is None or self._stopping or self.failure is not None:
            loop = self._running()  # Raises the reason.
        if not loop.calls.admit(size, self._settings.max_pending, self._settings.max_uncommitted_bytes):
            error = Overloaded("too many calls wait for this node's event loop: try again later")
            if kind is not None:
                self._driver(loop, group).meters[kind].end(0, WEIGHT.get(), error)
            raise error
        return loop

    def _open_cluster(self, own_id: Id, names: bytes) -> Cluster:
        options = {"own_id": own_id, "cluster": names, "prefix": self._prefix, "settings": self._settings}
        with collecting(self._reporters):
            return with_defaults(self._plugins.open_cluster(self._url or "", signed=bool(self._keys), **options))

    def _run(self, loop: NodeLoop, thread: LoopThread) -> None:
        while not self._stopping:
            thread.begin_turn()
            loop.turn()
            loop.sleep()

    def _idle_until(self) -> int:
        """When a group has work next, µs."""
        if self._loop is None or self._loop.calls.closed:
            return NEVER
        return min((driver.idle_until() for driver in self._loop.drivers.values()), default=NEVER)

    def _end(self, loop: NodeLoop, storage: Storage, store: Worker, error: BaseException | None) -> None:
        """The loop has ended: by `stop`, or by an error."""
        if error is not None:
            self.failure = error
            text = " ".join([text_of(error), *notes_of(error)])
            is_internal = issubclass(type(error), InvariantViolated) or not issubclass(type(error), RaftplugError)
            trace = (type(error), error, error.__traceback__) if is_internal else None
            _logger.critical("node %s stops: %s: %s", self.id, type_name(error), text, exc_info=trace)
            self._events.publish("raftplug_stopped", node=self.id, error=f"{type_name(error)}: {text}")
        for step in (
            self._stop_services,
            self._finish_applies,
            loop.joining.record,
            loop.close,
            self._close_machines,
            store.stop,
            loop.leave,
            loop.cluster.close,
            storage.close,
            self._events.close,
        ):
            try:
                step()
            except Exception as raised:
                _logger.error("while node %s stopped: %s", self.id, described(raised))

        self._callbacks.stop(0)

    def _finish_observers(self) -> None:
        """Wait a bounded time for observers and callbacks, unless this is one of their threads."""
        if not threads.here.is_own:
            until = self._clock.monotonic() + _FINISH_S
            self._events.close(_FINISH_S)
            self._callbacks.join(max(0.0, until - self._clock.monotonic()))

    def _finish_applies(self) -> None:
        """Wait a bounded time for running state machines and commits."""
        has_waited = self._shutdown is not None and self._shutdown.is_stuck
        until = self._clock.monotonic() + (0.0 if has_waited else _FINISH_S)
        done = [worker.stop(max(0.0, until - self._clock.monotonic())) for worker in self._workers.values()]
        if self._thread is not None:
            done.append(self._thread.join_jobs(max(0.0, until - self._clock.monotonic())))
        self._is_idle = all(done)
        if not self._is_idle:
            text = "node %s: a state machine, or the disk, is still busy after %g s: not waiting for it"
            _logger.error(text, self.id, _FINISH_S)

    def _close_machines(self) -> None:
        if self._is_idle:
            self._machines.close()

    def _new_worker(self, group: str) -> Executor:
        worker = self._workers.get(group)
        if worker is None:
            worker = Worker(f"raftplug-apply-{self.id}-{group}", may_wait=False, clock=self._clock)
            worker.start()
            self._workers[group] = worker
        return worker.submit


def _asking(query: bytes) -> Query:
    """A call of the machine's `query`.  Request and answer are copies, as for a client."""
    return lambda machine: results.ask(machine, query, lambda answer, _: decode(answer))
