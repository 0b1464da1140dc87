"""Data that the archives of earlier_releases.py lack, and the program that records it in golden/releases/more/.

Run this module as "Record a release" in docs/internals/CONTRIBUTING.md describes, with Celery installed too.  An
archive holds the data directory of one node, as SIGKILL would leave it.  Never rewrite an archive.

queue  a snapshot with a Celery result, a half-finished chord, a reserved job and, from 0.7.0 on, a queue that expires
alarm  from 0.5.0 on: a log that has a class's new schema, while a timer of the class is pending
"""

import shutil
import sys
import time
from functools import partial
from pathlib import Path

import raftplug_queue.celery  # noqa: F401
from celery import Celery
from celery.app.task import Context
from raftplug_queue import Jobs

from support.earlier_releases import ARCHIVES, SEAL_S, UPGRADE_S, catch_up, is_sealed, record, running
from support.recorded_alarm import alarm_class
from support.recorded_data import DAY_S, TIMEOUT_S, numbers_of

FOLDER = ARCHIVES / "more"
LEASE = 7
EXPIRY_US = 3650 * DAY_S * 10**6


def machines_of(release, is_edited=True):
    """Return a new state machine for each group that a release has recorded."""
    return {"queue": "queue"} | ({"alarm": alarm_class(is_edited)()} if numbers_of(release) >= (0, 5) else {})


def celery_backend(url):
    app = Celery(broker=f"raftplug+{url}", backend="raftplug://", set_as_current=False)
    app.conf.result_expires = 3650 * DAY_S
    return app.backend


def finish_chord_task(backend, index):
    """Report the success of one of the two tasks of the chord."""
    request = Context(id=f"task {index}", group="chord", group_index=index, chord=backend.app.signature("callback"))
    backend.on_chord_part_return(request, "SUCCESS", f"result {index}")


def _write_queue(url, client, release):
    backend = celery_backend(url)
    backend.mark_as_done("done", {"grün": [1]})
    backend.set_chord_size("chord", 2)
    finish_chord_task(backend, 0)
    Jobs(client, "work", timeout=TIMEOUT_S).put("reserved", ttr=DAY_S)
    # A `Jobs` would release its reservation when the client closes.
    client.propose({"op": "grant", "lease": LEASE, "ttl": 3600 * 10**6}, TIMEOUT_S)
    client.propose({"op": "reserve", "lease": LEASE, "ticket": 1, "tubes": ["work"]}, TIMEOUT_S)
    if numbers_of(release) >= (0, 7):
        binding = {"tube": "expiring", "exchange": "", "kind": "direct", "pattern": "expiring"}
        client.propose({"op": "bind", **binding, "ttl": EXPIRY_US}, TIMEOUT_S)
    client.snapshot("n1", TIMEOUT_S)


def _write(release):
    """Write the contents of an archive into the current directory."""
    url, path = "memory://record", Path("stopped")
    with running(partial(machines_of, release, False), path, url, ["n1"], peers=["n1"], bootstrap=True) as started:
        nodes, clients = started
        catch_up(nodes, clients)
        time.sleep(UPGRADE_S)
        if "alarm" in clients:
            clients["alarm"].propose(["wake"], TIMEOUT_S)
        _write_queue(url, clients["queue"], release)
    with running(partial(machines_of, release), path, url, ["n1"]) as (nodes, clients):
        if "alarm" in clients:
            clients["alarm"].propose(["wake"], TIMEOUT_S)
        time.sleep(SEAL_S)
        catch_up(nodes, clients)
        shutil.copytree(path, "killed")
    shutil.rmtree(path)
    if "alarm" in clients and not is_sealed(Path("killed", "n1"), "alarm"):
        sys.exit("the last entry of the group alarm happens to have no seal: run the recorder again")


if __name__ == "__main__":
    record(_write, FOLDER)
