"""Three node processes and a Redis, for proofs and benchmarks."""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from raftplug import Client
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.processes import Running


class Cluster(ExitStack):
    def __init__(self, machine="sqlite"):
        super().__init__()
        self.machine, self.nodes = machine, {}

    def __enter__(self):
        try:
            self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="raftplug-sql-")))
            self.server = self.enter_context(EmbeddedServer())
            for id in ("n1", "n2", "n3"):
                self.start(id, "--bootstrap", "--peers", "n1,n2,n3")
            self.client = self.enter_context(Client(self.server.url))
            self.client.members(timeout=60)
        except BaseException:
            self.close()
            raise
        return self

    def start(self, id, *options):
        place = "--redis", self.server.url, "--data-dir", str(self.directory / id)
        self.nodes[id] = Running(
            self.directory / f"{id}.log", "node", "--id", id, "--machine", self.machine, *place, *options
        )
        self.callback(self.nodes[id].end)
