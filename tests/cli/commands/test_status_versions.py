"""How `raftplug status` shows the version of a state machine."""

import pytest

from raftplug import Client, Node
from support.processes import invoke


def test_status_details_shows_the_sqlite_version_in_readable_form(tmp_path):
    sqlite = pytest.importorskip("raftplug_sqlite.dbapi")
    url = f"memory://{tmp_path.name}"
    with Node("n1", peers=["n1"], url=url, data_dir=tmp_path, machine="sqlite", bootstrap=True), Client(url) as client:
        client.members()
        done = invoke("status", "--details", "--url", url)
    (host,) = [line for line in done.stdout.splitlines() if line.startswith("n1") and " of " in line]
    assert f"{sqlite.sqlite_version}-r" in host
