"""Has uWSGI repair the interpreter in the workers that it forks.

By default it does not.  If another thread holds or awaits the interpreter lock at such a fork, the worker hangs before
it runs any Python code.  So before this process gets a thread of raftplug, the server's option for that is turned on.
With threads, that needs uWSGI 2.0.21 or later.
"""

import logging
import sys
from functools import cache


@cache
def repair_workers() -> None:
    """Does nothing outside uWSGI, in a worker, or if the configuration has such an option."""
    server = sys.modules.get("uwsgi")
    if server is None or not hasattr(server, "has_threads") or server.worker_id():
        return
    if any(name.startswith("py-call-") for name in server.opt):
        return
    import ctypes

    option = b"py-call-uwsgi-fork-hooks" if server.has_threads else b"py-call-osafterfork"
    # The repair ends the sub-interpreters of mounted applications, and the first option covers only workers.
    obstacles = ("mount", "mule", "farm", "spooler") if server.has_threads else "mount"
    manage = getattr(ctypes.PyDLL(None), "uwsgi_manage_opt", None)
    if any(name.startswith(obstacles) for name in server.opt) or not (manage and manage(option, b"1")):
        logging.getLogger("raftplug").warning(
            "uWSGI forks its workers while raftplug's threads are running, so they may hang: set lazy-apps"
        )
