"""Real Redis deployments on loopback that can fail over: one server, Sentinel, Redis Cluster, and HAProxy.

with Sentinel(tmp_path, access="tls") as shape:
    ...  # Use shape.url.
    shape.failover()
"""

import contextlib
import re
import shutil
import subprocess
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftplug.transport.embedded_server import EmbeddedServer, _free_port
from support.waiting import wait_until

BINARY = shutil.which("redis-server") or "valkey-server"
ACCESS = ("plain", "password", "acl", "old-acl", "tls")
_PAGE = (Path(__file__).resolve().parents[2] / "docs" / "redis.md").read_text()
ACL = " ".join(re.findall(r"^ACL SETUSER raftplug (.*)", _PAGE, re.MULTILINE))
OLD_ACL = (  # Of release 0.3.0.
    "on >PASSWORD resetkeys ~raftplug:* resetchannels -@all "
    "+xadd +xread +xinfo|stream +xtrim +expire +ping +select +asking +cluster|nodes"
)
SENTINEL_ACL = "on >PASSWORD -@all +sentinel|get-master-addr-by-name"

_HAPROXY = """
global
    maxconn 500
listen redis
    bind 127.0.0.1:{port}
    mode tcp
    timeout connect 3s
    timeout client 1h
    timeout server 1h
    option tcp-check
    tcp-check send INFO\\ replication\\r\\n
    tcp-check expect string role:master
    server a 127.0.0.1:{a} check inter 1s
    server b 127.0.0.1:{b} check inter 1s
"""


class Server:
    """One server process, and an administrator's connection to it."""

    def __init__(self, shape, lines, password, *arguments):
        self.port = shape.free_port()
        self._directory = shape.directory / str(self.port)
        self._directory.mkdir()
        lines = ["bind 127.0.0.1", "logfile log", *lines, *([f"requirepass {password}"] if password else [])]
        options = {"password": password, "socket_timeout": 10, "protocol": 2, "retry": Retry(NoBackoff(), 0)}
        if shape.tls:
            pem, key = shape.tls["ssl_certfile"], shape.tls["ssl_keyfile"]
            lines += ["port 0", f"tls-port {self.port}", f'tls-cert-file "{pem}"', f'tls-key-file "{key}"']
            lines += [f'tls-ca-cert-file "{pem}"', "tls-replication yes", "tls-cluster yes"]
        else:
            lines.append(f"port {self.port}")
        (self._directory / "conf").write_text("\n".join(lines) + "\n")
        self._command = [shape.binary, "./conf", *arguments]
        self.admin = redis.Redis("127.0.0.1", self.port, ssl=bool(shape.tls), **shape.tls, **options)
        self.admin.response_callbacks.clear()
        self.process = None
        shape.ending.callback(self.kill)
        self.start()

    def start(self):
        self.process = subprocess.Popen(self._command, cwd=self._directory)
        wait_until(lambda: self.process.poll() is not None or self.says("PING"), "the server answers")
        assert self.process.poll() is None, (self._directory / "log").read_text()

    def kill(self):
        self.admin.close()
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def ask(self, *words):
        return self.admin.execute_command(*words)

    def says(self, *words):
        """Return a command's reply as a string, or "" after an error."""
        try:
            return str(self.ask(*words))
        except redis.RedisError:
            return ""


class Single:
    """One server, whose `failover` is a crash and a restart.  With access="tls" it demands client certificates."""

    def __init__(self, directory, access="plain", binary=BINARY):
        self.acl, access = (OLD_ACL, "acl") if access == "old-acl" else (ACL, access)
        self.directory, self.access, self.binary = Path(directory), access, binary
        self.password = "s3cret" if access in ("password", "acl") else None
        self.ending = contextlib.ExitStack()
        self.tls = {}
        self._ports = set()

    def __enter__(self):
        EmbeddedServer(self.binary)  # Skips the test if there is no such server.
        self.directory.mkdir(parents=True, exist_ok=True)
        if self.access == "tls":
            words = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=test"
            words += " -addext subjectAltName=IP:127.0.0.1 -keyout key -out pem"
            subprocess.run(words.split(), cwd=self.directory, check=True, capture_output=True)
            pem, key = str(self.directory / "pem"), str(self.directory / "key")
            self.tls = {"ssl_ca_certs": pem, "ssl_certfile": pem, "ssl_keyfile": key}
        try:
            self._start()
        except BaseException:
            self.ending.close()
            raise
        return self

    def __exit__(self, *_):
        self.ending.close()

    def free_port(self):
        while (port := _free_port()) in self._ports:
            pass
        self._ports.add(port)
        return port

    def failover(self):
        """Kill the primary, and return when another one serves."""
        self.primary.kill()
        self.primary.start()

    def _start(self):
        self.primary = self.server()
        self.url = self._url("", [self.primary], "/3")

    def server(self, *lines):
        lines = ['save ""', "repl-diskless-sync-delay 0", *lines]
        if self.password:
            lines.append(f"masterauth {self.password}")
        if self.access == "acl":
            lines.append(f"user raftplug {self.acl.replace('PASSWORD', 'us3r')}")
        return Server(self, lines, self.password)

    def _url(self, kind, servers, path="", **options):
        user = {"password": ":s3cret@", "acl": "raftplug:us3r@"}.get(self.access, "")
        hosts = ",".join(f"127.0.0.1:{each.port}" for each in servers)
        query = "&".join(f"{name}={value}" for name, value in {**self.tls, **options}.items())
        return f"redis{'s' if self.tls else ''}{kind}://{user}{hosts}{path}?{query}".rstrip("?")


class _Replicated(Single):
    def failover(self):
        """Kill the primary, and return when its replica serves.  The next call first restarts the killed server."""
        if self.replica.process.poll() is not None:
            self.replica.start()
        wait_until(lambda: "master_link_status:up" in self.replica.says("INFO"), "the replica follows")
        wait_until(self._knows_replica, "the replica is known")
        self.primary.kill()
        self.primary, self.replica = self.replica, self.primary
        wait_until(lambda: "role:master" in self.primary.says("INFO"), "the replica takes over")


class Sentinel(_Replicated):
    """A primary, its replica, and three sentinels with separate credentials.  The service is named "main"."""

    def _start(self):
        self.primary = self.server()
        self.replica = self.server(f"replicaof 127.0.0.1 {self.primary.port}")
        wait_until(lambda: "slave0" in self.primary.says("INFO"), "the replica connects")
        lines = [f"sentinel monitor main 127.0.0.1 {self.primary.port} 2"]
        lines += ["sentinel down-after-milliseconds main 2000", "sentinel failover-timeout main 3000"]
        options = {}
        if self.password:
            lines.append(f"sentinel auth-pass main {self.password}")
            options = {"sentinel_password": "w4tch"}
        if self.access == "acl":
            lines.append(f"user asker {SENTINEL_ACL.replace('PASSWORD', '4sk')}")
            options = {"sentinel_username": "asker", "sentinel_password": "4sk"}
        self.sentinels = [Server(self, lines, self.password and "w4tch", "--sentinel") for _ in range(3)]
        self.url = self._url("+sentinel", self.sentinels, "/main/3", **options)

    def _knows_replica(self):
        return all("slaves=1,sentinels=3" in each.says("INFO") for each in self.sentinels)


class Cluster(_Replicated):
    """Three primaries, and a replica of the first.  The URL names only the first primary."""

    def _start(self):
        buses = [self.free_port() for _ in range(4)]
        lines = ["cluster-enabled yes", "cluster-node-timeout 2000", "cluster-replica-validity-factor 0"]
        self.servers = [self.server(*lines, f"cluster-port {bus}") for bus in buses]
        self.primary, self.replica = self.servers[0], self.servers[3]
        for number, slots in enumerate(((0, 5460), (5461, 10922), (10923, 16383))):
            self.servers[number].ask("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
            self.servers[number].ask("CLUSTER", "ADDSLOTSRANGE", *slots)
        for number, server in enumerate(self.servers):
            for other in self.servers[:number]:
                other.ask("CLUSTER", "MEET", "127.0.0.1", server.port, buses[number])
        wait_until(lambda: self.replica.says("CLUSTER", "REPLICATE", self.primary.ask("CLUSTER", "MYID")), "they meet")
        wait_until(lambda: all("state:ok" in each.says("CLUSTER", "INFO") for each in self.servers), "slots are served")
        self.url = self._url("+cluster", [self.primary])

    def _knows_replica(self):
        return all(re.search(r"slave \w", each.says("CLUSTER", "NODES")) for each in self.servers)


class BehindHAProxy(Single):
    """A primary and its replica behind HAProxy, which sends only new connections to a new primary."""

    def failover(self):
        """Swap the roles with FAILOVER, which closes no connection."""
        self.wait_for_replica()
        self.primary.ask("FAILOVER")
        self.primary, self.replica = self.replica, self.primary
        wait_until(lambda: "role:master" in self.primary.says("INFO"), "the replica takes over")
        self.wait_for_replica()

    def break_replication(self):
        """Leave the replica running without updates.  It still answers reads."""
        self.replica.ask("REPLICAOF", "127.0.0.1", self.free_port())

    def wait_for_replica(self):
        wait_until(lambda: "master_link_status:up" in self.replica.says("INFO"), "the replica follows")
        wait_until(lambda: "state=online" in self.primary.says("INFO"), "the primary knows its replica")

    def _start(self):
        self.primary = self.server()
        self.replica = self.server(f"replicaof 127.0.0.1 {self.primary.port}")
        port = self.free_port()
        text = _HAPROXY.format(port=port, a=self.primary.port, b=self.replica.port)
        (self.directory / "haproxy.cfg").write_text(text)
        proxy = subprocess.Popen(["haproxy", "-q", "-db", "-f", "haproxy.cfg"], cwd=self.directory)
        self.ending.callback(proxy.wait)
        self.ending.callback(proxy.kill)
        self.url = f"redis://127.0.0.1:{port}"
        # HAProxy counts every server as up until its first check.
        wait_until(lambda: all(_role_at(port) == "master" for _ in range(4)), "the proxy has found the primary")


def _role_at(port):
    with contextlib.suppress(redis.RedisError), redis.Redis("127.0.0.1", port, retry=Retry(NoBackoff(), 0)) as client:
        return client.info("replication")["role"]
    return None
