"""The errors that the queue adds to raftplug's."""

from raftplug.errors import CallerError


class NoJob(CallerError, TimeoutError):
    """No job became ready within the timeout."""


class JobLost(CallerError):
    """The reservation has ended, so another worker may run the job."""


class Draining(CallerError):
    """The queue is draining, and accepts no new jobs."""


class LeaseExpired(CallerError):
    """The request needs a new lease.  The clients of this package handle it themselves."""
