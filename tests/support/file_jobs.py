"""Replaces the threads that create and remove a journal's files with a seeded schedule, so that a run repeats.

On a small disk, the free space depends on how far those threads have got.  They run in real time, even if the nodes use
a virtual clock.
"""

import contextlib
import random
from collections import defaultdict
from concurrent.futures import Future
from unittest import mock

from raftplug.storage.journal.files import Files, run

MOST_SYNCS = 8  # A job runs after at most this many syncs, and counts as done after at most as many more.


class _Job(Future):
    """A job that changes the files after some syncs, and is done after some more, or as soon as it is awaited."""

    def __init__(self, work, chance, most_syncs):
        super().__init__()
        self._work, self._outcome = work, Future()
        # About half of the jobs run immediately, so that a new pair takes space for as long as it is pending.
        self._runs_in = chance.choice((0, chance.randint(0, most_syncs)))
        self._ends_in = self._runs_in + chance.randint(0, most_syncs)

    def advance(self, syncs):
        self._runs_in -= syncs
        self._ends_in -= syncs
        if self._runs_in <= 0 and not self._outcome.done():
            run(self._work, self._outcome)
        if self._ends_in <= 0 and not self.done():
            run(self._outcome.result, self)

    def finish(self):
        self.advance(self._ends_in)

    def result(self, timeout=None):
        self.finish()
        return super().result(timeout)


@contextlib.contextmanager
def seeded_file_jobs(seed, most_syncs=MOST_SYNCS):
    """Within this context, a directory's background jobs advance with its syncs, and in the same thread."""
    chance, jobs = random.Random(seed), defaultdict(list)
    sync, close = Files.sync, Files.close

    def beside(files, work):
        job = _Job(work, chance, most_syncs)
        job.advance(0)
        jobs[files].append(job)
        return job

    def sync_and_advance(files, name):
        sync(files, name)
        for job in jobs[files]:
            job.advance(1)
        jobs[files] = [job for job in jobs[files] if not job.done()]

    def finish_and_close(files):
        for job in jobs.pop(files, ()):
            job.finish()
        close(files)

    with mock.patch.multiple(Files, beside=beside, sync=sync_and_advance, close=finish_and_close):
        yield
