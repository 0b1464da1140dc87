"""Node processes that serve etcd's gRPC API, and clients for them."""

import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import grpc
from aetcd import rpc

from raftplug.testing import NodeProcesses

sys.path += [str(Path(__file__).parents[3] / each) for each in ("tests", "plugins/raftplug-http/tests")]
from support.ports import free_ports

TOKEN = "t" * 16


class Stubs(rpc.KVStub, rpc.WatchStub, rpc.LeaseStub, rpc.ClusterStub, rpc.MaintenanceStub, rpc.AuthStub):
    """Stubs for all of etcd's methods, on a dedicated connection."""

    def __init__(self, address, pem=None, token=None):
        options = {"max_receive_message_length": -1, "use_local_subchannel_pool": 1, "enable_http_proxy": 0}
        options = [(f"grpc.{name}", value) for name, value in options.items()]
        if pem is None:
            self.channel = grpc.insecure_channel(address, options)
        else:
            credentials = grpc.ssl_channel_credentials(pem.read_bytes()), grpc.access_token_call_credentials(token)
            self.channel = grpc.secure_channel(address, grpc.composite_channel_credentials(*credentials), options)
        for stub in Stubs.__bases__:
            stub.__init__(self, self.channel)


class Nodes(NodeProcesses):
    def __init__(self, directory, count, options, settings, gateways):
        self.addresses = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(count), 1)}
        self.address = self.addresses["n1"]
        (file := directory / "settings.toml").write_text(f"[raftplug]\n{settings}")
        words = {id: ["--config", str(file), "--serve", f"etcd://{at}{options}"] for id, at in self.addresses.items()}
        for id, url in zip(words, gateways, strict=False):
            words[id] += ["--serve", url]
        super().__init__("kv", list(words), directory=directory, options=words.get)

    def log(self, id="n1"):
        return self.nodes[id].stderr()

    def wait(self, id):
        self.nodes[id].wait_for_line("serves etcd")


@contextmanager
def nodes(count=1, options="", settings="", gateways=()):
    """Run nodes until the end of the block.  `gateways` has a URL for each node at which it also serves HTTP."""
    with (
        tempfile.TemporaryDirectory() as directory,
        Nodes(Path(directory), count, options, settings, gateways) as cluster,
    ):
        for id in cluster.addresses:
            cluster.wait(id)
        yield cluster
        for id in cluster.nodes:
            assert "Traceback" not in cluster.log(id), cluster.log(id)


@contextmanager
def credentials():
    """Yield a file with a certificate for 127.0.0.1 and its key, and one with TOKEN.  A sibling "ca" lacks the key."""
    with tempfile.TemporaryDirectory() as directory:
        words = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
        pem, tokens = Path(directory, "pem"), Path(directory, "tokens")
        done = subprocess.run([*words.split(), "-keyout", pem], check=True, capture_output=True)
        pem.write_bytes(done.stdout + pem.read_bytes())
        pem.with_name("ca").write_bytes(done.stdout)
        tokens.write_text(f"{TOKEN} admin")
        yield pem, tokens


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
