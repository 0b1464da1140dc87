"""Whether the caller is a Celery worker, and which task it runs.  kombu alone has no workers."""

from __future__ import annotations

import os
import sys
import threading
from typing import Any

_here = threading.local()


def running() -> Any:
    """The request of the task that this thread runs for a worker, or None."""
    celery = sys.modules.get("celery")
    task = celery.current_app.current_worker_task if celery else None
    return task.request if task is not None and not task.request.is_eager else None


def note_consumer() -> None:
    """This thread receives tasks.  It also stores the failures of those that were revoked or killed."""
    _here.pid = os.getpid()


def is_worker() -> bool:
    """Whether what this thread writes belongs to work that the queue has accepted."""
    return getattr(_here, "pid", 0) == os.getpid() or running() is not None
