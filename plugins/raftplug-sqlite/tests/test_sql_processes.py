"""Runs the driver's quick start, a forking program, and the transfers of sql_bank.py against node processes."""

import re

import pytest
import sql_bank

from support.dev import dev
from support.manual import section

pytestmark = pytest.mark.process


@pytest.mark.slow
@pytest.mark.every_commit
def test_driver_quick_start_prints_the_documented_output(tmp_path):
    with dev("--nodes", "1") as running:
        text = running.localized(section("sqlite.md"))
        blocks = re.findall(r"(?ms)^```python\n(.*?)^```$", text)
        (tmp_path / "start.py").write_text("\n".join(blocks))
        assert "[(1, 'hello')]\n" in running.shell("python start.py", tmp_path)


FORKS = """
import os, raftplug_sqlite
db = raftplug_sqlite.connect("redis://127.0.0.1:7379", group="sqlite")
db.executescript("create table t(a)")
cursor = db.cursor()
if not (pid := os.fork()):
    cursor.execute("insert into t values('child')")
    db.commit()
    os._exit(0)
assert os.waitpid(pid, 0)[1] == 0
cursor.execute("insert into t values('never committed')")
"""
LOOKS = """
import raftplug, raftplug_sqlite
client = raftplug.Client("redis://127.0.0.1:7379", "sqlite")
ticket = client.propose({"op": "begin"})
client.propose({"op": "rollback", "ticket": ticket["ticket"]})
print(ticket["ready"], raftplug_sqlite.connect(client).execute("select a from t").fetchall())
"""


@pytest.mark.slow
def test_connection_works_in_a_forked_child_and_process_exit_rolls_back_immediately(tmp_path):
    with dev("--nodes", "1") as running:
        for name, text in (("forks.py", FORKS), ("looks.py", LOOKS)):
            (tmp_path / name).write_text(running.localized(text))
        assert "True [('child',)]\n" in running.shell("python forks.py && python looks.py", tmp_path)


@pytest.mark.slow
@pytest.mark.every_commit
def test_acknowledged_transfers_are_stored_exactly_once_despite_node_and_redis_crashes():
    assert sql_bank.run(0)["acknowledged"] > 20
