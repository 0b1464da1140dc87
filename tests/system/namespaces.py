"""Five node processes in network namespaces, under partitions, loss, delay and kills: is the history linearizable?

    python tests/system/namespaces.py [--over tcp|redis] [--rounds 1] [--seed 1]

Needs Linux with user namespaces, /dev/net/tun, `unshare` and `ip`.  Each host has a namespace whose only way out is a
TUN device; this process carries the IP packets between them, so the kernel needs neither netem nor a firewall.  All
namespaces are anonymous: they vanish with their processes, however the script ends.
"""

from __future__ import annotations

import argparse
import ctypes
import fcntl
import heapq
import itertools
import os
import random
import select
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from raftplug import Client
from raftplug.errors import NotLeader, OutcomeUnknown, Overloaded, RaftplugError, Unavailable
from raftplug.testing import NodeProcesses
from raftplug.testing.linearizability import Operation, check

CLONE_NEWNET, TUNSETIFF, TUN_WITHOUT_HEADER = 0x40000000, 0x400454CA, 0x1001
NODES, SERVERS, OBSERVER = (1, 2, 3, 4, 5), (6, 7, 8), 9
FAULT_S, PATIENCE_S = 5, 90


class Network:
    """Hosts 192.0.2.1 to 192.0.2.9, and the faults between them."""

    def __init__(self, seed):
        self.random, self.counts = random.Random(seed), Counter()
        self.heal()
        self.threads = {host: ThreadPoolExecutor(1) for host in (*NODES, *SERVERS, OBSERVER)}
        self.devices = {host: self.on(host, self._enter, host) for host in self.threads}
        threading.Thread(target=self._carry, daemon=True).start()

    def heal(self):
        self.cut, self.loss, self.delay, self.rate = set(), 0, (0, 0), float("inf")

    def on(self, host, function, *arguments, **options):
        """Call a function on a host.  The threads and processes that it starts are there too."""
        return self.threads[host].submit(function, *arguments, **options).result()

    def _enter(self, host):
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "unshare")
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wire", TUN_WITHOUT_HEADER))
        commands = f"link set lo up\naddress add 192.0.2.{host}/24 dev wire\nlink set wire up\n"
        subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        return device

    def _carry(self):
        flying, busy_until = [], Counter()
        while True:
            timeout = max(0, flying[0][0] - time.monotonic()) if flying else None
            for device in select.select(self.devices.values(), [], [], timeout)[0]:
                packet = os.read(device, 65536)
                if packet[0] >> 4 != 4 or packet[19] not in self.devices:
                    continue
                way = packet[15], packet[19]
                fate = "cut" if way in self.cut else "lost" if self.random.random() < self.loss else "carried"
                self.counts[fate] += 1
                if fate == "carried":
                    busy_until[way] = max(busy_until[way], time.monotonic()) + len(packet) / self.rate
                    heapq.heappush(flying, (busy_until[way] + self.random.uniform(*self.delay), packet))
            while flying and flying[0][0] <= time.monotonic():
                packet = heapq.heappop(flying)[1]
                os.write(self.devices[packet[19]], packet)


class Run:
    """The cluster, a client on each node's host, and the clients' history."""

    def __init__(self, over, seed, directory):
        self.is_tcp, self.random, self.directory = over == "tcp", random.Random(seed), directory
        self.network, self.processes, self.history, self.done = Network(seed), {}, [], Counter()
        self.ports, self.stopped = dict.fromkeys(NODES, 7400), threading.Event()
        self.hosts = NODES if self.is_tcp else SERVERS + NODES
        self.urls = ["tcp://192.0.2.1"] if self.is_tcp else [f"redis://192.0.2.{host}" for host in SERVERS]
        more = ["--peers=n1,n2,n3,n4,n5", "--bootstrap", "--auto-join", *(f"--url={url}" for url in self.urls[1:])]
        self.cluster = NodeProcesses(
            "kv", (), url=self.urls[0], directory=directory, options=lambda id: more, node_url=self.node_url
        )
        for host in self.hosts:
            self.start(host)
        self.observer = self.network.on(OBSERVER, Client, self.urls)
        self.workers = [self.network.on(host, ThreadPoolExecutor(1).submit, self.work, host, seed) for host in NODES]

    def node_url(self, id):
        host = int(id[1:])
        return self.urls[0] + f"?listen=192.0.2.{host}:{self.ports[host]}" * self.is_tcp

    def start(self, host):
        if host in SERVERS:
            program = [shutil.which("valkey-server") or "redis-server"]
            words = ["--save", "", "--protected-mode", "no", "--dir", str(self.directory)]
            started = self.network.on(host, self.cluster.launch, f"server{host}", *words, program=program)
        else:
            started = self.network.on(host, self.cluster.start, f"n{host}")
        self.processes[host] = started.process

    def kill(self, *hosts):
        for process in map(self.processes.pop, hosts):
            process.kill()
            process.wait()

    def work(self, host, seed):
        chance, seen = random.Random(f"{seed} {host}"), {}
        with Client(self.urls) as client:
            for number in itertools.count():
                if self.stopped.wait(chance.uniform(0, 0.08)):
                    return
                kind, key = chance.choice(("get", "get", "put", "append", "append", "cas")), chance.choice("abc")
                fields = {} if kind == "get" else {"value": f"{host}.{number} "}
                if kind == "cas":
                    fields["expect"] = seen.get(key) or ""
                operation = Operation(host, key, kind, called=time.monotonic(), **fields)
                try:
                    ask = client.read if kind == "get" else client.propose
                    result = ask({"op": kind, "key": key, **fields}, timeout=3)
                except OutcomeUnknown:
                    self.history.append(replace(operation, known=False))
                except (Unavailable, NotLeader, Overloaded):
                    pass
                else:
                    self.history.append(replace(operation, returned=time.monotonic(), result=result))
                    self.done[host] += 1
                    if kind in ("get", "append"):
                        seen[key] = result

    def recover(self):
        """End all faults; wait until every client is served, and five voters apply new entries.  Returns the status."""
        self.network.heal()
        for host in self.hosts:
            if host not in self.processes:
                self.start(host)
            self.processes[host].send_signal(signal.SIGCONT)
        before, until, status, goal = self.done.copy(), time.monotonic() + PATIENCE_S, None, 0
        while time.monotonic() < until:
            time.sleep(0.2)
            assert not [host for host, each in self.processes.items() if each.poll() is not None], "a process ended"
            assert not [each.result() for each in self.workers if each.done()]
            with suppress(RaftplugError):
                members = self.observer.members(timeout=2)
                if len(members["voters"]) < len(NODES) or members["outgoing"]:
                    continue  # While a node rejoins, three of the five may be no quorum.
                status = self.observer.status(timeout=2)
                applied = [node.get("applied") or 0 for node in status["nodes"]]
                roles = Counter(node.get("role") for node in status["nodes"])
                goal = goal or max(applied)
                is_whole = roles == {"leader": 1, "follower": 4} and min(applied) > goal
                if is_whole and len(self.done - before) == len(NODES):
                    return status
        raise AssertionError(f"no recovery; served: {self.done - before}; {status}")

    def cut(self, side, *, outward=True, inward=True):
        ways = set(itertools.product(side, set(self.network.devices) - set(side)))
        self.network.cut = (ways if outward else set()) | {way[::-1] for way in ways if inward}

    def faults(self, leader):
        """Map each fault's name to a function that injects it, and to whether a majority must keep serving."""
        network = self.network
        other = self.random.choice([host for host in NODES[1:] if host != leader])
        ways = self.random.sample(list(itertools.permutations(self.hosts, 2)), len(self.hosts))

        def move():
            self.kill(other)
            self.ports[other] += 1

        def wipe():
            self.kill(leader)
            shutil.rmtree(self.directory / f"n{leader}")

        faults = {
            "leader in a minority": (lambda: self.cut([leader, other, SERVERS[0]]), True),
            "leader cannot send": (lambda: self.cut([leader], inward=False), True),
            "leader cannot receive": (lambda: self.cut([leader], outward=False), True),
            "random one-way cuts": (lambda: network.cut.update(ways), False),
            "10% loss": (lambda: setattr(network, "loss", 0.1), False),
            "10 to 50 ms delay": (lambda: setattr(network, "delay", (0.01, 0.05)), True),
            "leader and follower killed": (lambda: self.kill(leader, other), True),
            "leader frozen": (lambda: self.processes[leader].send_signal(signal.SIGSTOP), True),
            "leader loses power": (lambda: (self.cut([leader]), self.kill(leader)), True),
            "leader loses its disk": (wipe, True),
            "all killed": (lambda: self.kill(*self.hosts), False),
        }
        if self.is_tcp:
            return {**faults, "follower moves": (move, True)}
        return {**faults, "two servers killed": (lambda: self.kill(*self.random.sample(SERVERS, 2)), True)}

    def bulk(self):
        """Entries that occupy a slow link for several election timeouts must not cause an election."""
        term, began = self.recover()["term"], time.monotonic()
        self.network.rate = 250_000
        self.observer.propose({"op": "put", "key": "bulk", "value": os.urandom(400_000).hex()}, timeout=PATIENCE_S)
        elapsed, elections = time.monotonic() - began, self.recover()["term"] - term
        print(f"800 KB at 2 Mbit/s: {elapsed:.1f} s, {elections} elections")
        assert not elections

    def play(self, rounds):
        status, names = self.recover(), list(self.faults(1)) * rounds
        self.random.shuffle(names)
        for name in names:
            begin, must_serve = self.faults(int(status["leader"][1:]))[name]
            begin()
            began = time.monotonic()
            time.sleep(FAULT_S)
            served = sum(each.known and each.called > began for each in self.history)
            status = self.recover()
            print(f"{name:28}{served:4} served; whole after {time.monotonic() - began - FAULT_S:4.1f} s")
            assert served or not must_serve
        self.bulk()

    def judge(self):
        for worker in self.workers:
            worker.result()
        verdict, unknown = check(self.history, steps=5_000_000), sum(not each.known for each in self.history)
        print(f"{len(self.history)} operations, {unknown} unknown: {verdict}; packets: {dict(self.network.counts)}")
        assert verdict
        read = next(each for each in self.history if each.kind == "get" and each.result)
        stale = replace(read, called=time.monotonic(), returned=time.monotonic())
        assert not check([*self.history, stale], steps=100_000), "the check misses a stale read"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--over", choices=("tcp", "redis"), help="default: both")
    parser.add_argument("--rounds", type=int, default=1, help="how often each fault occurs")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.inside:
        unshare = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", sys.executable, "-u", *sys.argv]
        overs = [options.over] if options.over else ["tcp", "redis"]
        sys.exit(sum(subprocess.call([*unshare, "--inside", "--over", over]) != 0 for over in overs))
    os.environ["RAFTPLUG_CLUSTER_KEY"] = os.urandom(32).hex()
    directory = Path(tempfile.mkdtemp(prefix="raftplug-namespaces-"))
    print(f"over {options.over}, seed {options.seed}; after a failure the logs stay in {directory}")
    run = Run(options.over, options.seed, directory)
    try:
        # A client starts its thread on the host that sends its first request.
        run.network.on(OBSERVER, run.play, options.rounds)
    finally:
        run.stopped.set()
        run.observer.close()
        run.cluster.close()
        run.judge()  # Check safety even if a liveness check has failed.
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
