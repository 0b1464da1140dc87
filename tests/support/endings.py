"""Ends a process in each usual way, while it has the clients of all packages open.

`run` starts this file as a program.  The program prints one line per observation.  It leaves locks, transactions and
cancelled calls behind under its name, which the test then looks for in the cluster.
"""

import atexit
import os
import signal
import subprocess
import sys
import threading
import time

ENDINGS = {
    "end of main": 0,
    "close": 0,
    "async close": 0,
    "garbage": 0,
    "sys.exit": 3,
    "exception": 1,
    "Ctrl-C": -signal.SIGINT,
    "SIGTERM": 4,
    "thread": 0,
    "atexit": 0,
    "first client in atexit": 0,
    "os.fork": 0,
    "multiprocessing fork": 0,
    "multiprocessing forkserver": 0,
    "multiprocessing spawn": 0,
}
"""The exit code of each ending.  Just before each, an `asyncio.run` has ended with cancelled calls."""


def run(ending, url, name, *options, timeout, **environment):
    """Run the program.  The option "outage" cuts it off from the cluster before it ends."""
    return subprocess.run(
        [sys.executable, "-m", "support.endings", ending, url, name, *options],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), **environment},
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )


def open_clients(url, name):
    from support.ending_clients import Clients

    return Clients(url, name, has_outage="outage" in sys.argv)


def whole_life(url, name):
    open_clients(url, name).leave_work_behind()


def child_with_thread(url, name):
    """A child's target returns while another thread still needs the clients."""
    clients = open_clients(url, name)
    threading.Thread(target=after_main, args=(clients,)).start()


def after_main(clients):
    threading.main_thread().join()
    clients.use("thread")
    clients.leave_work_behind()


def in_children(ending, url, name):
    """Run a child process to its end, and check that its exit has not released the parent's lock."""
    import multiprocessing

    from raftplug_primitives import Lock

    from raftplug import Client

    lock = Lock(Client(url, "primitives"), f"{name} parent", release_on_close=True)
    lock.acquire()
    if ending == "os.fork":
        if (pid := os.fork()) == 0:
            assert lock.locked()  # Opens the inherited client.
            whole_life(url, name)
            sys.exit()
        assert os.waitpid(pid, 0)[1] == 0
    else:
        child = multiprocessing.get_context(ending.split()[1]).Process(target=child_with_thread, args=(url, name))
        child.start()
        child.join()
        assert child.exitcode == 0
    assert lock.release()


def end_at_once(ending, clients):
    if ending == "close":
        clients.close()
    elif ending == "sys.exit":
        sys.exit(3)
    elif ending == "exception":
        raise LookupError("uncaught")
    elif ending == "Ctrl-C":
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.raise_signal(signal.SIGINT)
        time.sleep(60)
    elif ending == "SIGTERM":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(4))
        signal.raise_signal(signal.SIGTERM)
        time.sleep(60)


def main(ending, url, name, *_):
    if ending == "first client in atexit":
        return atexit.register(whole_life, url, name)
    if ending == "garbage":
        return whole_life(url, name)
    if ending == "os.fork" or ending.startswith("multiprocessing"):
        return in_children(ending, url, name)

    if ending == "atexit":  # Registered before raftplug is imported, so it is the last to run.
        atexit.register(lambda: (clients.use("early handler"), clients.commit(), clients.leave_work_behind()))
    clients = open_clients(url, name)
    survivors.extend(clients.survivors())
    if ending == "atexit":
        atexit.register(clients.use, "late handler")
    elif ending == "thread":
        threading.Thread(target=after_main, args=(clients,)).start()
    else:
        clients.leave_work_behind(closes=ending == "async close")
        end_at_once(ending, clients)
    return None


survivors = []  # Freed only when the interpreter finalizes.

if __name__ == "__main__":
    main(*sys.argv[1:])
