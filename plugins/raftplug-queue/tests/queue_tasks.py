"""A Celery application whose tasks record their runs in a file."""

import ctypes
import json
import os
import signal
import time
from pathlib import Path

import raftplug_queue.celery  # noqa: F401
from celery import Celery, chord, signals
from celery.exceptions import Reject

TRANSPORT = "raftplug_queue.celery:Transport"


def runs(directory):
    """The label and the worker of each run so far."""
    file = Path(directory, "runs")
    return [tuple(line.split()) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def make(directory, url, **settings):
    app = Celery("tasks", broker=url, set_as_current=False)
    app.conf.update({"broker_transport": TRANSPORT, "broker_connection_retry_on_startup": True, **settings})
    app.recipe = json.dumps({"directory": str(directory), "url": url, **settings})

    def run(task, label, seconds, until):
        with open(Path(directory, "runs"), "a") as file:
            file.write(f"{label} {task.request.hostname.partition('@')[0]}\n")
        time.sleep(seconds)
        while until and not Path(directory, until).exists():
            time.sleep(0.02)

    @app.task(name="note", bind=True, shared=False)
    def note(self, label, seconds=0, until=None, retries=0, padding=""):
        run(self, label, seconds, until)
        if self.request.retries < retries:
            raise self.retry(countdown=0.01)
        return label

    @app.task(name="fail", bind=True, shared=False)
    def fail(self, label, how, times, until=None):
        """Kills its process (`how` is "kill") or is requeued ("reject") in its first `times` runs."""
        run(self, label, 0, until)
        if [each for each, _ in runs(directory)].count(str(label)) <= times:
            if how == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            raise Reject(requeue=True)

    @app.task(name="total", shared=False)
    def total(numbers=()):
        return sum(numbers)

    @app.task(name="text", shared=False)
    def text(size):
        return "x" * size

    @app.task(name="length", shared=False)
    def length(value):
        return len(value)

    @app.task(name="spread", bind=True, shared=False)
    def spread(self, label, count):
        """Replaces itself with a chord."""
        return self.replace(chord([note.si(f"{label}.{n}") for n in range(count)], length.s(), app=app))

    @app.task(name="stall", shared=False)
    def stall(seconds):
        """Blocks all greenlets, as a database driver does."""
        with open(Path(directory, "runs"), "a") as file:
            file.write("stall any\n")
        ctypes.CDLL(None).sleep(seconds)

    @app.task(name="hog", shared=False)
    def hog(seconds):
        """Holds the GIL."""
        ctypes.PyDLL(None).sleep(seconds)

    @app.task(name="poll", shared=False)
    def poll():
        """Spends nearly all its time in requests to the queue."""
        while not app.AsyncResult("never").ready():
            pass

    @app.task(name="twice", bind=True, shared=False)
    def twice(self):
        """Is delivered again after it has published the next step of its chain."""
        if not self.request.delivery_info["redelivered"]:
            app.signature(self.request.chain[-1]).apply_async(chain=self.request.chain[:-1])
            raise Reject(requeue=True)

    return app


if "QUEUE_TASKS" in os.environ:
    recipe = json.loads(os.environ["QUEUE_TASKS"])
    app = make(**recipe)

    @signals.before_task_publish.connect
    def die_at_callback(sender, **_):
        """If the file "die" exists, kill the first process that publishes the task "length"."""
        if sender == "length" and (file := Path(recipe["directory"], "die")).exists():
            file.unlink()
            os.kill(os.getpid(), signal.SIGKILL)

    @signals.worker_process_init.connect
    @signals.worker_process_shutdown.connect
    def linger(signal, **_):
        """Hold up a pool process for as long as a file has the signal's name, and record that in a second file."""
        while Path(recipe["directory"], signal.name).exists():
            Path(recipe["directory"], "lingering").touch()
            time.sleep(0.02)
