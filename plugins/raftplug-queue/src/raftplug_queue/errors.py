"""The errors that the queue adds to raftplug's."""

from raftplug.errors import CallerError
from raftplug.outcomes import set_executed


class _Refusal(CallerError):
    """Base class of the errors after which `was_executed` is False."""

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        set_executed(self, False)


class NoJob(_Refusal, TimeoutError):
    """No job became ready within the timeout."""


class JobLost(_Refusal):
    """The reservation has ended, so another worker may run the job."""


class Draining(_Refusal):
    """The queue is draining, and accepts no new jobs."""


class LeaseExpired(_Refusal):
    """The request needs a new lease.  The clients of this package handle it themselves."""
