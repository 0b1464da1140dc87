"""Makes uWSGI reinitialize the interpreter's state in the workers that it forks.

By default, uWSGI does not run Python's after-fork code.  If another thread holds or is waiting for the GIL during such
a fork, the worker hangs before it runs any Python code.  So the corresponding uWSGI option is turned on before raftplug
starts its first thread.  If uWSGI has threads enabled, this requires version 2.0.21 or later.
"""

import logging
import sys
from functools import cache


@cache
def repair_workers() -> None:
    """Turn on uWSGI's option to run Python's fork hooks in its workers, or log a warning if that is not possible.

    Does nothing outside uWSGI, in a worker, or if the configuration already has a `py-call-` option.
    """
    server = sys.modules.get("uwsgi")
    if server is None or not hasattr(server, "has_threads") or server.worker_id():
        return
    if any(name.startswith("py-call-") for name in server.opt):
        return
    import ctypes

    option = b"py-call-uwsgi-fork-hooks" if server.has_threads else b"py-call-osafterfork"
    # Leave the option off, and warn instead, if applications are mounted: Python's after-fork code would destroy their
    # sub-interpreters.  With threads, do the same if there are mules or spoolers, since `py-call-uwsgi-fork-hooks`
    # covers only workers.
    obstacles = ("mount", "mule", "farm", "spooler") if server.has_threads else "mount"
    manage = getattr(ctypes.PyDLL(None), "uwsgi_manage_opt", None)
    if any(name.startswith(obstacles) for name in server.opt) or not (manage and manage(option, b"1")):
        logging.getLogger("raftplug").warning(
            "uWSGI forks its workers while raftplug's threads are running, so they may hang: set lazy-apps"
        )
