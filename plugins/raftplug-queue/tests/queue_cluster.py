"""Node processes, beanstalkd and Celery workers on loopback, for tests, proofs and benchmarks."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from raftplug.testing import NodeProcesses

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.ports import free_ports
from support.waiting import wait_until


def wait_for_port(port):
    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(listens, f"port {port}")


def kill(process):
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Processes(ExitStack):
    """Starts processes with their logs in a directory, and kills them at the end."""

    def __init__(self, directory):
        super().__init__()
        self.directory = Path(directory)
        self.ports = {}

    def run(self, name, *command, **environment):
        with open(self.directory / f"{name}.log", "ab") as log:
            env = {**os.environ, **environment}
            process = subprocess.Popen(list(map(str, command)), stdout=log, stderr=log, env=env, process_group=0)
        self.callback(kill, process)
        return process

    def beanstalkd(self, *options):
        (port,) = free_ports(1)
        self.run("beanstalkd", "beanstalkd", "-l", "127.0.0.1", "-p", port, *options)
        wait_for_port(port)
        return port

    def cluster(self, url, count=3, options=""):
        """Start nodes that serve beanstalkd on `ports`, and return a client."""
        self.url = url
        self.ports = {f"n{number}": port for number, port in enumerate(free_ports(count), 1)}
        serve = {id: ("--serve", f"beanstalkd://127.0.0.1:{port}{options}") for id, port in self.ports.items()}
        nodes = NodeProcesses("queue", list(serve), url=url, directory=self.directory, group="queue", options=serve.get)
        self.nodes = self.enter_context(nodes)
        for port in self.ports.values():
            wait_for_port(port)
        return nodes.client

    def worker(self, app, name, *options):
        """Start a worker for an application of `queue_tasks.make`."""
        command = (
            "-m",
            "celery",
            "--workdir",
            Path(__file__).parent,
            "-A",
            "queue_tasks:app",
            "worker",
            "-n",
            f"{name}@test",
        )
        return self.run(name, sys.executable, *command, *options, QUEUE_TASKS=app.recipe)


class Wire:
    """A raw connection to a beanstalkd."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), 60)
        self.file = self.socket.makefile("rb")

    def send(self, command):
        self.socket.sendall(command.encode("latin-1") + b"\r\n")

    def reply(self):
        line = self.file.readline()
        if line.startswith((b"OK ", b"FOUND ", b"RESERVED ")):
            line += self.file.read(int(line.split()[-1]) + 2)
        assert not line or line.endswith(b"\r\n")
        return line[:-2].decode("latin-1")

    def __call__(self, command):
        self.send(command)
        return self.reply()

    def close(self):
        self.file.close()
        self.socket.close()
