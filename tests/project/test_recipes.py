"""The manual's long-running programs survive a pause, a kill, and a TLS Redis that goes down and restarts empty."""

import contextlib
import json
import os
import re
import signal
import sqlite3
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest
from raftplug_kv import KV
from raftplug_primitives import Election
from raftplug_queue import Jobs

import raftplug
from raftplug.testing import NodeProcesses
from support.carts import Cart
from support.extras import import_large
from support.keys import CLUSTER_KEY, client_key
from support.ports import free_ports
from support.processes import invoke, path_with, succeeded
from support.shapes import Single
from support.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
TTL_S = 3  # In place of the recipes' 10.
LONG_OUTAGE_S = 12  # Longer than the default TTLs and timeouts.


def block(page, text):
    """The one code block of a page that contains a text."""
    blocks = re.findall(r"(?ms)^```\w*\n(.*?)^```", (ROOT / "docs" / page).read_text())
    (found,) = [each for each in blocks if text in each]
    return found


class Site:
    """A Redis with TLS, a node, and programs that have a client key and write to one log."""

    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        shape = stack.enter_context(Single(directory / "redis", "tls"))
        self.redis, self.url = shape.primary, shape.url
        self.environment = {"RAFTPLUG_REDIS": self.url, "PYTHONPATH": path_with(ROOT / "tests")}
        self.environment["RAFTPLUG_CLUSTER_KEY"] = CLUSTER_KEY
        nodes = stack.enter_context(NodeProcesses("kv", (), url=self.url, directory=directory))
        groups = [f"--group={each}" for each in ("primitives=primitives", "queue=queue", "cart=support.carts:Cart")]
        nodes.start("n1", "--bootstrap", "--peers", "n1", *groups, **self.environment)
        nodes.wait_for("n1")
        self.output = stack.enter_context((directory / "log").open("a"))
        stack.callback(lambda: print(self.log()))

    def client(self, group):
        return self.stack.enter_context(raftplug.Client(self.url, group, key=CLUSTER_KEY))

    def write(self, name, text):
        (self.directory / name).write_text(text)

    def start(self, command):
        key = client_key("web+default=read+primitives=write+queue=write+cart=write")
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            cwd=self.directory,
            env={
                **os.environ,
                "HOME": str(self.directory),
                "PYTHONUNBUFFERED": "",
                **self.environment,
                "RAFTPLUG_CLUSTER_KEY": key,
            },
            stdout=self.output,
            stderr=self.output,
            process_group=0,
        )
        self.stack.callback(self.kill, process)
        return process

    def kill(self, process):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def log(self):
        return (self.directory / "log").read_text()

    def pids(self, event):
        """Return the PID of each log line "EVENT in PID"."""
        return [int(pid) for pid in re.findall(rf"{event} in (\d+)\n", self.log())]

    def sole(self, event, *, but=None):
        """Wait until five new events in a row come from one process, and return its id."""
        seen = len(self.pids(event))

        def look():
            last = self.pids(event)[seen:][-5:]
            return len(last) == 5 and len(set(last)) == 1 and last[0] != but and last[0]

        return wait_until(look, f"one process is {event}")

    @contextlib.contextmanager
    def outage(self, seconds):
        self.redis.kill()
        yield
        time.sleep(seconds)
        self.redis.start()


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack)


@contextlib.contextmanager
def paused(pid):
    os.kill(pid, signal.SIGSTOP)
    yield
    os.kill(pid, signal.SIGCONT)


PROBE = """
import os, shop

@app.get("/probe")
def probe():
    return {"pid": os.getpid(), **shop.home()}
"""
# uvicorn would replace a paused worker, which has to resume here.
OPTIONS = {"gunicorn": "--bind 127.0.0.1:", "uvicorn": "--no-access-log --timeout-worker-healthcheck 600 --port "}


def workers_that_show(page, port, count):
    pids = set()

    def look():
        with contextlib.suppress(ConnectionError, urllib.error.URLError):
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/probe", timeout=PATIENCE_S) as response:
                answer = json.load(response)
            if answer["page"] == page:
                pids.add(answer["pid"])
        return len(pids) == count

    wait_until(look, f"{count} workers show the {page} page")
    return pids


@pytest.mark.every_commit
@pytest.mark.parametrize("server", OPTIONS)
def test_web_recipes_elect_one_poller_and_update_flags_in_all_workers_despite_faults(site, server):
    import_large(server)
    for name in ("flags.py", "shop.py", "service.py", "gunicorn.conf.py"):
        text = block("recipes.md", f"# {name}\n").replace("ttl=10", f"ttl={TTL_S}").replace("(1)", "(0.1)")
        site.write(name, text + PROBE * ("\napp = " in text))
    command = block("recipes.md", f"{server} --") + OPTIONS[server]
    switch_on = block("recipes.md", "kv put").split()[1:]
    port, late_port = free_ports(2)

    servers = [site.start(f"{command}{port}")]
    workers = workers_that_show("old", port, 2)
    succeeded(invoke(*switch_on, **site.environment))
    assert workers_that_show("new", port, 2) == workers

    first = site.sole("polling")
    with paused(first):
        second = site.sole("polling", but=first)
    assert {first, second} == workers and site.sole("polling") == second
    wait_until(lambda: "has lost election 'poller'" in site.log(), "the paused worker warns")

    with paused(servers[0].pid):  # If uvicorn pings a dying worker, it waits for the whole timeout of its health check.
        assert site.sole("polling") == second
        os.kill(second, signal.SIGKILL)
        site.sole("polling", but=second)
    workers = workers_that_show("new", port, 2)

    with site.outage(0):
        servers.append(site.start(f"{command}{late_port} --workers 1"))
        time.sleep(TTL_S)
        polls = site.pids("polling")
        time.sleep(1)
        workers_that_show("old", late_port, 1)
        assert workers_that_show("new", port, 2) == workers
        assert site.pids("polling") == polls

    workers |= workers_that_show("new", late_port, 1)
    succeeded(invoke(*switch_on[:-1], "false", **site.environment))
    assert workers_that_show("old", port, 2) | workers_that_show("old", late_port, 1) == workers
    election = Election(site.client("primitives"), "poller")
    wait_until(lambda: {int(each.split(":")[-1]) for each in election.contenders()} == workers, "all campaign")
    assert site.sole("polling") == int(election.leader().name.split(":")[-1])

    for each in servers:
        each.terminate()
    for each in servers:
        each.wait(PATIENCE_S)
    assert election.leader() is None
    assert "Traceback" not in site.log()


def test_recipes_work_with_django_and_their_example_test_passes(site):
    def page():
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}") as response:
            return json.load(response)["page"]

    import_large("gunicorn")
    assert site.start("django startproject mysite .").wait() == 0
    for name in ("flags.py", "gunicorn.conf.py", "mysite/urls.py", "test_shop.py"):
        site.write(name, block("recipes.md", f"# {name}\n").replace("(1)", "(0.1)"))
    (port,) = free_ports(1)
    site.start(f"gunicorn mysite.wsgi --workers 2 --bind 127.0.0.1:{port}")
    site.sole("polling")
    succeeded(invoke("kv", "put", "flags/beta", "true", **site.environment))
    wait_until(lambda: page() == "new", "the flag arrives")
    environment = {**os.environ, "PYTEST_ADDOPTS": ""}
    assert subprocess.call([sys.executable, "-m", "pytest"], cwd=site.directory, env=environment) == 0


def test_recipe_code_lines_have_at_most_76_characters():
    boxes = (ROOT / "docs/recipes.md").read_text().split("```")[1::2]
    assert max(len(line) for box in boxes for line in box.splitlines()) <= 76


# Runs each of the manual's loops in a thread, with the names that its page assumes.
LOOPS = """
import ast, asyncio, json, logging, os, threading, time
import raftplug
from raftplug_kv import KV
from raftplug_kv.client import prefix_end
from raftplug_queue import JobLost, Jobs
from support.carts import Cart

def print(*words):
    os.write(1, f"{words[-1]} in {os.getpid()}\\n".encode())

def send(body):
    print(f"sent {body}")
    while not os.path.exists("away"):  # So that the work ends during the outage.
        time.sleep(0.05)

def send_mail(key, body, message_id):
    send(*body)

def report():
    print("reporting")

def run(name, **names):
    with open(name) as file:
        code = compile(file.read(), name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    def main():
        if coroutine := eval(code, {**globals(), **names}):
            asyncio.run(coroutine)
    threading.Thread(target=main).start()

cart = raftplug.Client(group="cart")
run("queue", client=raftplug.Client(group="queue"))
run("outbox", carts=raftplug.proxy(Cart, cart))
run("class_watch", stock=raftplug.async_proxy(Cart, cart))
run("kv_watch", kv=KV(raftplug.Client(group="default")), revision=1)
run("scheduler", client=raftplug.Client(group="primitives"), DATABASE_URL="sqlite:///jobs.db")
print("started")
threading.Event().wait()
"""


def test_documented_workers_watches_and_scheduler_survive_pauses_kills_and_an_outage(site):
    site.write("loops.py", LOOPS)
    site.write("queue", block("queue.md", "while True"))
    site.write("outbox", block("side-effects.md", "in outbox:").replace("lease=30", "lease=10"))
    watch = block("replicated.md", "raftplug.watch(")
    site.write("class_watch", watch[watch.index("async for") :])
    site.write("kv_watch", block("kv.md", "watch_revisions").replace(", timeout=1", ""))
    site.write("scheduler", block("primitives.md", "LeaderOnly").replace("minute=0", "second='*'"))
    jobs = Jobs(site.client("queue"), "mail")
    cart = raftplug.proxy(Cart, site.client("cart"))

    def hand_out(name):
        jobs.put(json.dumps(f"{name} job"))
        cart.add(f"{name} mail")
        cart.checkout()
        return wait_until(lambda: site.pids(f"sent {name} job") and site.pids(f"sent {name} mail"), "both are sent")

    first = site.start("loops")
    hand_out("early")
    assert site.sole("reporting") == first.pid
    # The file stands for a database server, on which a paused client with autocommit holds no lock.
    database = sqlite3.connect(site.directory / "jobs.db", timeout=PATIENCE_S)
    database.execute("BEGIN EXCLUSIVE")
    with paused(first.pid):
        os.waitpid(first.pid, os.WUNTRACED)
        database.close()
        second = site.start("loops")
        assert site.sole("reporting") == second.pid
        wait_until(lambda: second.pid in site.pids("sent early job"), "the job is taken over")
        wait_until(lambda: second.pid in site.pids("sent early mail"), "the message is taken over")
    site.kill(second)
    with site.outage(LONG_OUTAGE_S):
        site.write("away", "")
        late = site.start("loops")
        wait_until(lambda: late.pid in site.pids("started"), "a process starts")

    site.sole("reporting")
    hand_out("late")
    cart.add("pears", 77)
    KV(site.client("default")).put(b"jobs/1", b"watched")
    for event in (r"\b77", r"b'watched'\)\]"):
        wait_until(lambda event=event: sorted(site.pids(event)) == sorted([first.pid, late.pid]), f"all see {event}")
    wait_until(lambda: not raftplug.outbox(cart).backlog().messages, "the outbox is empty")
    assert "Exception in thread" not in site.log()


BEAT = """
import os
from celery import signals

app.conf.update(raftplug_redis=os.environ["RAFTPLUG_REDIS"], raftplug_group="primitives", raftplug_ttl=3)
app.conf.beat_schedule = {"add": {"task": "tasks.add", "schedule": 0.3, "args": (2, 3)}}

@signals.after_task_publish.connect
def sent(**_):
    os.write(1, f"sending in {os.getpid()}\\n".encode())

@signals.task_success.connect
def done(**_):
    os.write(1, f"adding in {os.getppid()}\\n".encode())
"""


def test_celery_workers_and_a_single_active_beat_survive_pauses_kills_and_an_outage(site):
    site.write("tasks.py", block("celery.md", "def add(").replace("redis://127.0.0.1:7379", site.url) + BEAT)
    beat = block("primitives.md", "celery -A shop beat").replace("shop", "tasks")
    worker = "celery -A tasks worker --concurrency 1 --hostname "
    workers = [site.start(worker + "early").pid]
    site.start(beat)
    site.start(beat)
    site.sole("adding")
    first = site.sole("sending")
    with paused(first), paused(workers[0]):
        second = site.sole("sending", but=first)
    os.kill(second, signal.SIGKILL)
    assert site.sole("sending", but=second) == first
    with site.outage(LONG_OUTAGE_S):
        workers.append(site.start(worker + "late").pid)
        late = site.start(beat)
    site.sole("sending")
    for running, other in (workers, workers[::-1]):
        with paused(other):
            assert site.sole("adding", but=other) == running
    os.kill(first, signal.SIGKILL)
    assert site.sole("sending", but=first) == late.pid


EXPORT = """
def poll(stop):
    import concurrent.futures, pathlib, tempfile
    with tempfile.TemporaryDirectory() as folder, concurrent.futures.ThreadPoolExecutor() as pool:
        print(f"begun in {os.getpid()}", flush=True)
        stop.wait()
        pool.submit(pathlib.Path(folder, "export").touch).result()
        print(f"exported in {os.getpid()}", flush=True)
"""


def test_elected_job_can_use_its_thread_pool_and_temporary_directory_at_gunicorn_shutdown(site):
    import_large("gunicorn")
    site.write("gunicorn.conf.py", block("recipes.md", "# gunicorn.conf.py\n") + EXPORT)
    site.write("shop.py", "def app(environ, start_response): ...")
    server = site.start(f"gunicorn --bind 127.0.0.1:{free_ports(1)[0]} shop:app")
    worker = wait_until(lambda: site.pids("begun"), "the job begins")
    server.terminate()
    server.wait(PATIENCE_S)
    assert site.pids("exported") == worker


SENDER = """
import os, threading, celery, raftplug, raftplug_primitives, raftplug_queue.celery

app = celery.Celery(broker="raftplug+" + os.environ["RAFTPLUG_REDIS"])
begun = threading.Event()

def job(stop):
    queue = app.connection().SimpleQueue("steps")
    queue.put("first")
    queue.get().ack()
    begun.set()
    stop.wait()
    app.send_task("last")
    queue.put("last")
    print(f"got {queue.get().payload} in {os.getpid()}")

election = raftplug_primitives.Election(raftplug.Client(group="primitives"), "sender", ttl=30)
threading.Thread(target=election.keep_running, args=[job], daemon=True).start()
begun.wait()
"""


def test_elected_job_can_use_the_celery_broker_during_interpreter_shutdown(site):
    site.write("sender.py", SENDER)
    sender = site.start("sender")
    assert sender.wait(PATIENCE_S) == 0
    assert site.pids("got last") == [sender.pid]
