"""Starts a node: opens its storage and transport, builds its event loop, and runs the loop in a thread.

Startup can fail late, for example when a state machine does not accept the stored snapshot.  It must then leave the
disk unchanged, and may be retried.  So everything that can fail comes first, including the creation of threads, which
wait until they are released.  The first write, `Storage.begin`, comes last.

The `start` package decides whether the node bootstraps a cluster, joins one, restarts, or must not start.
"""

from __future__ import annotations

import logging
import os
import random
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final

from raftplug import codec
from raftplug import core as chosen_core
from raftplug.base.ids import Id, listed
from raftplug.errors import InvalidArgument, MachineFailed
from raftplug.identity.verdicts import Join, Restart
from raftplug.node.archiving.archiver import Archiver
from raftplug.node.archiving.spool import Leftovers, Spool
from raftplug.node.archiving.writer import ArchiveWriter
from raftplug.node.assembly import Executors
from raftplug.node.loop import NodeLoop
from raftplug.node.loop_thread import LoopThread
from raftplug.node.monitoring.health import Host
from raftplug.node.registry.registry import Declared
from raftplug.node.runtime import Runtime
from raftplug.node.scrubber import Scrubber
from raftplug.node.start.joining import ClusterFound
from raftplug.node.start.last_location import LastLocation
from raftplug.node.start.sigterm import has_sigterm_handler
from raftplug.node.start.startup_checks import StartupChecks, looks
from raftplug.node.teardown import Teardown
from raftplug.problems import Problem
from raftplug.replica.apply.pace import used_by_thread
from raftplug.runtime.reporters import Reporter
from raftplug.runtime.threads import REAL, Worker
from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.filesystem import path_of
from raftplug.storage.interface import Storage
from raftplug.storage.place import note_place
from raftplug.transport.cluster import Cluster
from raftplug.urls import REDIS_SCHEMES, scheme_of
from raftplug.wire.cluster_key import Key

_logger = logging.getLogger("raftplug")
_ANNOUNCE_S: Final = 0.5  # How often to renew the discovery record while waiting for a conflicting cluster to stop.


@dataclass(frozen=True, kw_only=True, slots=True)
class StartPlan:
    """The `Node` arguments that startup needs in addition to the `Runtime`.

    Attributes:
        url: the transport's URL; None if the program passed an open transport.
        data_dir: the data directory; None if the program passed an open storage.
        keys: the cluster keys; `Node.rotate_key` changes this list in place.
        unsigned_warning: the warning to log about unsigned messages, or None.
        declared: what the node's configuration says about its cluster.
        startup_checks: decides between bootstrap, join and restart, and raises if the node must not start.
        last_location: records where this data directory was last used, so that copies of it can be detected.
        now_us: returns the monotonic time, µs.
        open_cluster: opens a transport, given this node's id and the cluster's address (a digest).
        reporters: the listeners of transports and services, which report their own problems.
        problems: returns the problems of the services and of the program, for the node's status.
    """

    url: str | None = field(repr=False)
    data_dir: str | None
    keys: list[Key]
    unsigned_warning: str | None
    declared: Declared
    startup_checks: StartupChecks
    last_location: LastLocation
    now_us: Callable[[], int]
    open_cluster: Callable[[Id, bytes], Cluster]
    reporters: set[Reporter]
    problems: Callable[[], list[Problem]]


class Startup:
    """One attempt to start a node.  If it succeeds, this object goes on to drive the event loop in the loop's thread.

    Args:
        runtime: receives the event loop, its thread, the storage and the transport.
        plan: the node's arguments.
        storage: an open storage that has not been written to yet.  It is closed if startup fails.
        teardown: closes everything once the loop has ended.
    """

    _loop: NodeLoop  # Set before the thread is released.

    def __init__(self, runtime: Runtime, plan: StartPlan, storage: Storage, teardown: Teardown) -> None:
        self._runtime = runtime
        self._plan = plan
        self._storage = storage
        self._cluster = runtime.cluster
        self._store_worker = Worker(f"raftplug-store-{runtime.id}", may_wait=False, clock=runtime.clock)
        self._thread = LoopThread(
            f"raftplug-{runtime.id}",
            run=self._run_turns,
            end=lambda error: teardown.close(self._loop, storage, self._store_worker, error),
            hand_back=lambda done, error: self._loop.call(None, done, error),
            # Another thread takes over a blocked loop after half a heartbeat, so that no heartbeat is missed.
            patience_s=runtime.settings.heartbeat_ms / 2000,
            callbacks=runtime.callbacks,
            clock=runtime.clock,
        )

    def start(self) -> None:
        """Start the node, or undo everything and raise one of the errors that `Node.start` lists."""
        runtime = self._runtime
        data_dir = self._plan.data_dir
        runtime.thread = self._thread
        stored_groups = self._storage.groups()
        try:
            self._open(stored_groups)
        except BaseException as error:
            self._undo()
            if isinstance(error, MachineFailed) and data_dir is not None:
                raise MachineFailed(f"{data_dir}: {error}") from error.__cause__
            raise

        self._record_start()
        runtime.storage = self._storage
        runtime.cluster = self._cluster
        runtime.clock.follow(runtime.idle_until)
        self._thread.start()
        if runtime.services is not None:
            runtime.services.start()

    def _open(self, stored_groups: Collection[str]) -> None:
        """Perform the startup steps that may fail: run the checks, open the transport, and create threads and the loop.

        `stored_groups` are the groups that the storage had before this startup.
        """
        runtime = self._runtime
        storage = self._storage
        startup_checks = self._plan.startup_checks

        if self._plan.data_dir is None:
            # The program passed an open storage, which writes new groups immediately.  So check that the groups may
            # be added before creating them.
            startup_checks.check_added(stored_groups, lambda group: False)
        # Refuse a copy of a running node's data directory before opening the transport.  Otherwise this node would
        # read the messages that are meant for the running node.
        startup_checks.check_used(storage, self._plan.data_dir, self._plan.last_location)
        if self._cluster is None:
            self._cluster = self._plan.open_cluster(runtime.id, storage.identity.names_digest)
            for problem in (self._cluster.examine_server() or {}).get("problems", ()):
                _logger.warning("%s", problem)

        self._store_worker.start()
        self._thread.prepare()
        if runtime.services is not None:
            runtime.services.prepare()

        startup_checks.create_groups(storage)
        with runtime.machines.opening(runtime.id):
            self._loop = self._make_loop(self._cluster)
            startup_checks.check_added(stored_groups, self._loop.registry.groups.is_listed)
            startup_checks.check_machines(storage, self._loop.drivers.values())
            startup_checks.check_first(storage)
            if startup_checks.verdict == Restart(has_rivals=True):
                self._wait_for_rivals_to_stop()
            runtime.loop = self._loop
            storage.begin()  # Last, so that a failed startup has written nothing.

    def _undo(self) -> None:
        """Release everything that a failed startup has opened, so that it can be retried."""
        self._runtime.stop_services()
        self._thread.cancel()
        self._runtime.thread = None
        self._store_worker.stop()
        if self._cluster is not None:
            self._cluster.close()
        self._storage.close()

    def _record_start(self) -> None:
        """After a successful startup, log its warnings and record the data directory's current location."""
        plan = self._plan
        if forgotten := self._loop.registry.groups.forgotten():
            text = "the data directory has groups that this node is not configured for, so they are not started: %s"
            _logger.warning(text, listed(forgotten))
        if plan.unsigned_warning is not None:
            _logger.warning("%s", plan.unsigned_warning)
        if plan.data_dir is not None:
            note_place(plan.data_dir, self._storage.identity.nonce)
        plan.last_location.settle(self._storage.identity.cluster_id)
        plan.last_location.submit = self._store_worker.submit
        if plan.startup_checks.declared.take_over:
            text = "%s displaces any other cluster under this prefix: remove take_over=True now"
            _logger.warning(text, self._runtime.id)

    def _wait_for_rivals_to_stop(self) -> None:
        """Wait until the nodes of a rival have stopped, and serve nothing meanwhile.

        A rival serves the same groups under the same Redis key prefix.  If both clusters served, clients could write to
        either.  The rival's nodes stop when they read this node's discovery record, so keep publishing that record.
        """
        loop = self._loop
        now_us = self._plan.now_us
        announce_at_s = 0.0
        rival_seen_s = 0.0
        for passed_s in looks(loop.cluster, self._runtime.clock):
            verdict = loop.joining.read(now_us())
            if isinstance(verdict, Join):
                return
            if verdict != Restart():
                rival_seen_s = passed_s
            elif passed_s >= rival_seen_s + self._plan.startup_checks.blind_s and loop.cluster.directory_is_complete():
                # No rival has been seen for `blind_s` seconds.  That wait is needed in case a rival node has this
                # node's id.  This node's discovery record overwrites that node's record, and so hides it until that
                # node renews it.
                return
            if passed_s >= announce_at_s:
                announce_at_s = passed_s + _ANNOUNCE_S
                loop.announce(now_us())
        _logger.error("nodes of a rival cluster still run: stop them")

    def _make_loop(self, cluster: Cluster) -> NodeLoop:
        """Create an event loop that runs on real threads, and configure its components from the node's arguments."""
        runtime = self._runtime
        plan = self._plan
        thread = self._thread
        loop = NodeLoop(
            storage=self._storage,
            cluster=cluster,
            machines=dict(runtime.machines),
            settings=runtime.settings,
            executors=Executors(
                commit=self._store_worker.submit,
                commit_here=thread.execute,
                apply=thread.execute,
                own_thread=runtime.machine_executor,
                write_rows=runtime.write_rows,
                check_files=runtime.check_files,
                used=used_by_thread(lambda: thread.held_up_us),
            ),
            clock=plan.now_us,
            generator=random.Random(self._storage.identity.nonce),
            entropy=os.urandom,
            wall_ms=runtime.clock.wall_ms,
            on_event=runtime.events.publish,
            is_watched=runtime.events.is_watched,
            keys=plan.keys,
            declared=plan.declared,
            make_archiver=self._make_archiver if runtime.settings.archive_dir else None,
            is_sigterm_handled=self._is_sigterm_handled,
        )

        joining = loop.joining
        joining.declared = plan.startup_checks.declared
        joining.last_location = plan.last_location
        joining.past = plan.startup_checks.past
        joining.own()  # Records where the logs end now, so that later writes are attributed to this run.
        if plan.startup_checks.declared.auto_join:
            joining.automate()
        joining.may_move = plan.url is not None  # A transport that the program has opened cannot be opened again.
        joining.renewable = runtime.machines.renewable

        if runtime.services is not None:
            loop.services = runtime.services.status
        scheme = scheme_of(plan.url) if plan.url else None
        loop.health.host = Host(
            data_dir=plan.data_dir,
            transport="redis" if scheme in REDIS_SCHEMES else scheme,
            auto_join=plan.startup_checks.declared.auto_join,
            reporters=plan.reporters,
            problems=plan.problems,
        )
        if plan.data_dir is not None and loop.archiver is None:
            loop.leftovers = Leftovers(plan.data_dir)
        if isinstance(self._storage, DirectoryStorage):
            loop.scrubber = Scrubber(
                self._storage,
                loop.drivers,
                interval_ms=runtime.settings.scrub_interval_ms,
                clock=runtime.clock,
                executor=runtime.scrub,
                call=loop.call,
                is_stopping=lambda: runtime.is_ending() or loop.is_stopping or loop.calls.closed,
            )
        return loop

    def _is_sigterm_handled(self) -> bool:
        """Return whether SIGTERM has a handler, or needs none because this node keeps no data."""
        runtime = self._runtime
        keeps_data = self._plan.data_dir is not None and runtime.clock is REAL and runtime.warns_of_sigterm
        return not keeps_data or has_sigterm_handler()

    def _make_archiver(self, loop: NodeLoop) -> Archiver:
        """Create the archiver without accessing the archive, since a slow archive disk must not delay startup."""
        settings = self._runtime.settings
        directory = path_of(settings.archive_dir, "archive_dir")
        if "${" in directory:
            raise InvalidArgument(f"archive_dir is {directory}: only commands replace ${{...}}, and only in their file")
        name = self._storage.identity.directory_id[:8].hex()
        data_dir = self._plan.data_dir
        writer = ArchiveWriter(directory, name, data_dir, settings.min_free_disk_bytes)
        spool = None if data_dir is None else Spool(data_dir, name, settings.min_free_disk_bytes)
        return Archiver(loop, writer, spool, self._runtime.clock, settings.archive_retention_ms)

    # -------------------------------------------------- in the event loop thread

    def _run_turns(self) -> None:
        """Run the event loop until the node stops.

        If the loop's thread blocks, another thread takes over the loop and calls this again: see `LoopThread`.
        """
        runtime = self._runtime
        thread = self._thread
        while not runtime.is_stopping:
            loop = self._loop
            try:
                while not runtime.is_stopping:
                    thread.begin_turn()
                    loop.turn()
                    loop.sleep()
            except ClusterFound as found:
                self._move_to(names_digest=found.args[0])

    def _move_to(self, names_digest: bytes) -> None:
        """Make a node that has no data join the cluster that it has discovered, by replacing its event loop.

        `names_digest` is that cluster's address for messages: a digest of its initial groups and voters.  This node
        started before it could see the cluster, so it opened its transport and storage with a different digest.  Both
        must therefore start over.
        """
        runtime = self._runtime
        old_loop = self._loop
        _logger.warning("%s has no data, so it is joining the existing cluster that it found", runtime.id)
        old_loop.close()
        old_loop.close_archive()
        if old_loop.cluster_id is not None:
            runtime.machines.renew(runtime.id)  # The state machines may have applied the abandoned cluster's entries.
        no_members = codec.encode(chosen_core.Configuration(()).plain())
        self._storage.start_over(names_digest, no_members)

        # If a step fails, `Teardown.close` closes `old_loop.cluster`, so never leave a closed transport there.
        old_loop.cluster.close()  # Close first: the new transport may have to listen on the same port.
        old_loop.cluster = Cluster()
        cluster = self._plan.open_cluster(runtime.id, self._storage.identity.names_digest)
        old_loop.cluster = cluster

        loop = self._make_loop(cluster)
        loop.continue_after(old_loop)
        self._loop = runtime.loop = loop
        runtime.cluster = cluster
