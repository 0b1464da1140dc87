"""A state machine that keeps a sum in an SQLite file in its directory, variants of it, and a plugin that offers it."""

import os
import sqlite3
from pathlib import Path

from raftplug import Snapshot, hookimpl


class StoredSum:
    def __init__(self, node_id, group, directory, options):
        self.given, self.directory, self.executed = [node_id, group, options], directory, 0
        (directory / "opened").touch()
        int(options.get("size", 0))
        self.db = sqlite3.connect(directory / "sum.db", check_same_thread=False)
        self.db.executescript("PRAGMA synchronous=OFF; CREATE TABLE IF NOT EXISTS t AS SELECT 0 AS total, 0 AS applied")

    def apply_transition(self, number):
        self.db.execute("UPDATE t SET total = total + ?", [int(number) % 100])
        self.executed += 1
        return self.query(None)

    def query(self, request):
        return self.db.execute("SELECT total FROM t").fetchone()[0]

    def applied_index(self):
        return self.db.execute("SELECT applied FROM t").fetchone()[0]

    def set_applied_index(self, index):
        self.db.execute("UPDATE t SET applied = ?", [index])
        self.db.commit()

    def create_snapshot(self, index, term):
        return Snapshot(index, term, self.query(None))

    def set_snapshot(self, snapshot):
        self.db.execute("UPDATE t SET total = ?", [snapshot.data])

    def close(self):
        self.db.commit()
        self.db.close()
        with open(self.directory / "closed", "a") as file:
            file.write("once")

    def example_transition(self, random):
        return random.randrange(1, 10)


class LateIndex(StoredSum):
    def set_applied_index(self, index):
        self.db.commit()
        self.db.execute("UPDATE t SET applied = ?", [index])


class Configured(StoredSum):
    def __init__(self):
        super().__init__("n1", "default", Path(os.environ["SUM_DIRECTORY"]), {})


@hookimpl
def raftplug_state_machines():
    return {"sum": StoredSum}
