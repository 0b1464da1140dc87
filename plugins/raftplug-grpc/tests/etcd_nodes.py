"""Node processes that serve etcd's gRPC API, and clients for them."""

import os
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import grpc
from aetcd import rpc

from raftplug import Client
from raftplug.transport.embedded_server import EmbeddedServer

sys.path += [str(Path(__file__).parents[3] / each) for each in ("tests", "plugins/raftplug-http/tests")]
from support.ports import free_ports
from support.waiting import wait_until


class Stubs(rpc.KVStub, rpc.WatchStub, rpc.LeaseStub, rpc.ClusterStub, rpc.MaintenanceStub, rpc.AuthStub):
    """All of etcd's methods, on a connection of their own."""

    def __init__(self, address):
        options = {"max_receive_message_length": -1, "use_local_subchannel_pool": 1, "enable_http_proxy": 0}
        self.channel = grpc.insecure_channel(address, [(f"grpc.{name}", value) for name, value in options.items()])
        for stub in Stubs.__bases__:
            stub.__init__(self, self.channel)


class Nodes:
    def __init__(self, redis, directory, count, options, settings):
        self.redis, self.directory, self.options, self.processes = redis, directory, options, {}
        self.addresses = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(count), 1)}
        self.address = self.addresses["n1"]
        (directory / "settings.toml").write_text(f"[raftplug]\n{settings}")

    def start(self, id):
        words = f"-m raftplug node --machine kv --bootstrap --id {id} --data-dir {id} --config settings.toml".split()
        words += ["--redis", self.redis, "--peers", ",".join(self.addresses)]
        words += ["--serve", f"etcd://{self.addresses[id]}{self.options}"]
        with (self.directory / f"{id}.log").open("w") as log:
            env = {**os.environ, "TMPDIR": str(self.directory)}
            self.processes[id] = subprocess.Popen([sys.executable, *words], cwd=self.directory, stderr=log, env=env)

    def log(self, id="n1"):
        return (self.directory / f"{id}.log").read_text()

    def wait(self, id):
        wait_until(lambda: "serves etcd" in self.log(id) or self.processes[id].poll() is not None, "the service")
        assert self.processes[id].poll() is None, self.log(id)

    def kill(self, id):
        self.processes[id].kill()
        self.processes[id].wait()

    def leader(self):
        with Client(self.redis) as client:
            client.read({"op": "status"}, timeout=60)
            return wait_until(lambda: client.status()["leader"], "a leader")


@contextmanager
def nodes(count=1, options="", settings=""):
    with EmbeddedServer() as server, tempfile.TemporaryDirectory() as directory:
        cluster = Nodes(server.url, Path(directory), count, options, settings)
        try:
            for step in (cluster.start, cluster.wait):
                for id in cluster.addresses:
                    step(id)
            cluster.leader()
            yield cluster
            for id in cluster.addresses:
                assert "Traceback" not in cluster.log(id), cluster.log(id)
        finally:
            for id in cluster.processes:
                cluster.kill(id)


def etcdctl_command(address, words):
    return ["etcdctl", f"--endpoints={address}", "--dial-timeout=60s", "--command-timeout=60s", *words.split()]


def etcdctl(address, words, stdin=""):
    done = subprocess.run(etcdctl_command(address, words), input=stdin, capture_output=True, text=True, timeout=100)
    return done.stdout + done.stderr


@contextmanager
def running(command, **options):
    with subprocess.Popen(command, **{"stdout": subprocess.PIPE, "text": True, **options}) as process:
        try:
            yield process
        finally:
            process.kill()
