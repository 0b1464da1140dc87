"""Runs examples/shop on real processes: its nodes, its web process, its worker, and customers who use its carts."""

import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count
from uuid import uuid4

import raftplug
from support.environment import BUFFERED
from support.pages import ROOT
from support.ports import free_ports
from support.waiting import PATIENCE_S, wait_until

SHOP = ROOT / "examples" / "shop"
IDS = ("n1", "n2", "n3")
STOCK = 10**6
CART_EDIT = ("raftplug_carts.py", "KEPT_DAYS = 30", "KEPT_DAYS = 7")  # It changes the outcome of every `add`.


def install(version, target, *edits):
    """Install a version with pip, outside this environment, and return its PYTHONPATH.  An edit is (file, old, new)."""
    source = shutil.copytree(SHOP / version, target.with_suffix(".source"))
    for name, old, new in edits:
        text = (source / name).read_text()
        assert old in text
        (source / name).write_text(text.replace(old, new))
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-index", "--no-deps", "--no-build-isolation"]
    subprocess.run([*pip, "--target", target, source], check=True)
    return os.pathsep.join([str(target), *filter(None, [os.environ.get("PYTHONPATH")])])


class Nodes:
    """The shop's nodes.  A `release` is an interpreter and its environment; a `shop` comes from `install`."""

    def __init__(self, cluster, *options):
        self.cluster, self.options, self.ports = cluster, options, dict(zip(IDS, free_ports(3), strict=True))
        self.running = {}

    def start(self, id, release, shop):
        python, env = release
        env = env | {"PYTHONPATH": os.pathsep.join(filter(None, [env.get("PYTHONPATH"), shop]))}
        options = ["--bootstrap", "--peers", ",".join(IDS), "--serve", f"http://127.0.0.1:{self.ports[id]}"]
        self.cluster.start(id, *options, *self.options, program=[python, "-P", "-m", "raftplug"], **env)
        self.running[id] = release, shop

    def is_ready(self, id):
        assert self.cluster.nodes[id].process.poll() is None, self.cluster.log(id)
        with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{self.ports[id]}/readyz", timeout=10):
            return True
        return False

    def wait_for(self, id):
        wait_until(lambda: self.is_ready(id), f"/readyz of {id}", lambda: time.sleep(0.1))

    def start_all(self, release, shop):
        for id in IDS:
            self.start(id, release, shop)
        for id in IDS:
            self.wait_for(id)

    def copies(self):
        return sum(self.cluster.log(id).count("has copied the state") for id in IDS)

    def roll(self, release, shop, between=lambda: None):
        for id in IDS:
            assert self.cluster.nodes[id].end(signal.SIGTERM) == 0, self.cluster.log(id)
            self.start(id, release, shop)
            self.wait_for(id)
            between()

    def crash(self, *ids, meanwhile=lambda: None):
        self.cluster.kill(*ids)
        meanwhile()
        for id in ids:
            self.start(id, *self.running[id])
        for id in ids:
            self.wait_for(id)


class Storefront(ExitStack):
    """The web process, the worker, and customers who repeat each request with its Idempotency-Key until it is answered.

    Args:
        nodes: the nodes, which run the groups shop and carts.
        shop: the PYTHONPATH of the web process and the worker.
        stride: the number of checkouts between two faults.
    """

    def __init__(self, nodes, shop, stride):
        super().__init__()
        self.nodes, self.cluster, self.shop, self.stride = nodes, nodes.cluster, shop, stride
        (self.port,), self.done, self.counts = free_ports(1), threading.Event(), Counter()
        self.checkouts, self.first_answers, self.customers = [], [], []
        self.idle = {f"idle{number}": number for number in range(1, 3 * stride)}  # Only the migration touches them.
        self.mail = self.cluster.directory / "mail"

    def start(self, name, output=None):
        web = ["-m", "uvicorn", "app:app", "--app-dir", SHOP, "--log-level", "warning", "--port", str(self.port)]
        worker = ["sh", "-c", 'exec "$@" >>"$0"', output or self.mail, sys.executable, SHOP / "worker.py"]
        program = [sys.executable, *web] if name == "web" else worker
        self.cluster.launch(name, program=program, RAFTPLUG_REDIS=self.cluster.url, PYTHONPATH=self.shop, **BUFFERED)

    def ask(self, method, path, key=None, status=200):
        headers = {"Idempotency-Key": key} if key else {}
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", headers=headers, method=method)

        def attempt():
            try:
                with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
                    return answer.status, json.load(answer)
            except urllib.error.HTTPError as error:
                with error:
                    if error.code != 503:
                        return error.code, error.read()
                self.counts["answers 503"] += 1
            except (OSError, http.client.HTTPException) as error:
                self.counts["requests cut off"] += not isinstance(getattr(error, "reason", 0), ConnectionRefusedError)

        code, answer = wait_until(attempt, f"an answer to {path}")
        assert code == status, (path, code, answer)
        return answer

    def post(self, path):
        answer = self.ask("POST", path, key := str(uuid4()))
        self.first_answers.append((path, key, answer))
        return answer

    def customer(self, prefix):
        for number in count():
            if self.done.wait(0.05):
                return
            name, items = f"{prefix}{number % 20}", {}
            for product, units in (("jam", 1 + number % 7), ("oil", 1)):
                items[product] = units
                assert self.post(f"/carts/{name}/items?product={product}&count={units}") == items
            self.checkouts.append((self.post(f"/carts/{name}/checkout"), name, items))

    def open(self):
        """Start the load.  The first worker is killed between an order and its confirmation."""
        self.carts = self.enter_context(raftplug.Client(self.cluster.url, "carts"))
        self.mail.touch()
        os.mkfifo(full := self.cluster.directory / "full")
        self.callback(os.close, pipe := os.open(full, os.O_RDWR | os.O_NONBLOCK))
        os.write(pipe, bytes(1 << 21))
        self.start("web")
        self.start("worker", full)
        for product in ("jam", "oil"):
            self.post(f"/products/{product}?price=2&count={STOCK}")
        for name, units in self.idle.items():
            self.post(f"/carts/{name}/items?product=jam&count={units}")
        pool = self.enter_context(ThreadPoolExecutor())
        self.callback(self.done.set)
        self.customers = [pool.submit(self.customer, prefix) for prefix in "abc"]
        self.wait(lambda: self.ask("GET", "/products/oil")["stock"] < STOCK, "the first order")
        self.kill("worker")

    def wait(self, condition, what):
        def holds():
            for each in self.customers:
                assert not each.done() or each.result() is None
            for name, each in self.cluster.nodes.items():
                assert each.process.poll() is None, self.cluster.log(name)
            return condition()

        wait_until(holds, what)

    def serve(self):
        goal, size = len(self.checkouts) + self.stride, self.mail.stat().st_size
        self.wait(lambda: len(self.checkouts) >= goal and self.mail.stat().st_size > size, "more confirmed checkouts")

    def kill(self, *names):
        """Kill the named processes (web, worker or nodes) simultaneously, and restart them with the same code."""
        self.counts.update(f"kills of {'nodes' if name in IDS else name}" for name in names)
        ids, others = [name for name in names if name in IDS], [name for name in names if name not in IDS]
        self.cluster.kill(*others)
        self.nodes.crash(*ids, meanwhile=lambda: [self.start(name) for name in others])
        self.serve()

    def leader(self):
        return wait_until(lambda: self.carts.status()["leader"], "a leader of the carts")

    def edit(self, release, shop, between):
        before = self.nodes.copies()
        self.nodes.roll(release, shop, between)
        assert self.nodes.copies() > before, "the edit changed no outcome"
        self.counts["copies"] += self.nodes.copies() - before

    def upgrade(self, release, shop, between):
        self.nodes.roll(release, shop, between)
        self.wait(lambda: self.carts.info()["machine_version"] == 2, "the upgrade")
        self.serve()

    def check(self):
        """End the load after the upgrade, compare the answers with the mail and each replica, and return the counts."""
        self.done.set()
        for each in self.customers:
            each.result()
        for path, key, answer in self.first_answers[::7]:
            assert self.ask("POST", path, key) == answer
        self.ask("POST", "/carts/greedy/checkout", status=409)
        self.ask("POST", "/carts/greedy/items?product=jam", "used")
        self.ask("POST", "/carts/greedy/items?product=oil", "used", status=422)
        self.post(f"/carts/greedy/items?product=oil&count={STOCK}")
        assert self.ask("GET", "/products/oil/carts") == {"customers": ["greedy"], "next": None}
        self.ask("PUT", "/carts/greedy/names/party")
        self.ask("PUT", "/carts/other/names/party", status=409)
        assert self.ask("GET", "/shared/party") == {"jam": 1, "oil": STOCK}
        refused = self.post("/carts/greedy/checkout")
        assert self.ask("GET", "/carts/greedy") == {}
        outbox = raftplug.outbox(raftplug.objects(raftplug.Replicated, self.carts, PATIENCE_S))
        while left := outbox.backlog().messages:
            self.wait(lambda left=left: outbox.backlog().messages < left, "a shorter backlog")

        sent, mail = [*map(json.loads, self.mail.read_text().splitlines())], {}
        for each in sent:
            assert mail.setdefault(each["id"], each) == each, "a repeated confirmation differs"
        self.counts["repeated confirmations"] = len(sent) - len(mail)
        assert "SoldOut" in mail.pop(refused)["refused"]
        assert sorted(mail) == sorted(id for id, _, _ in self.checkouts)
        expected = []
        for id, name, items in self.checkouts:
            assert mail[id]["to"] == name
            expected += [(order, *item) for order, item in zip(mail[id]["orders"], items.items(), strict=True)]
        for id in IDS:
            self.check_replica(id, expected)
        for name in self.cluster.nodes:
            assert "Traceback" not in (log := self.cluster.log(name)) and "diverged" not in log, log
        return {"checkouts": len(self.checkouts), "confirmations": len(mail), "orders": len(expected), **self.counts}

    def check_replica(self, id, expected):
        def read(*request):
            return self.cluster.client.read(list(request), PATIENCE_S, at=id)

        orders = []
        while page := read("list_orders", len(orders)):
            orders += [each["~object"][1] for each in page]
        found = [(each["id"]["~uuid"], each["product"], each["count"]) for each in orders if each["product"] != "tea"]
        assert sorted(found) == sorted(expected), f"the orders of {id} are not the confirmed ones"
        for product in ("jam", "oil"):
            sold = sum(units for _, name, units in expected if name == product)
            assert read("product", product)["~object"][1]["stock"] == STOCK - sold
        for name, units in ({name: 0 for _, name, _ in self.checkouts} | self.idle).items():
            assert self.carts.read({"key": name, "call": ["size"]}, PATIENCE_S, at=id) == units
