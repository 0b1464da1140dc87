"""Runs the manual's restore drill alongside a cluster under load: as written, and with each variable omitted."""

import contextlib
import itertools
import os
import re
import subprocess
import threading

import pytest
from raftplug_kv import KV

from support.manual import section
from support.production import Production

pytestmark = [pytest.mark.process, pytest.mark.slow]

RECIPE = section("backup.md", "Restore drill").split("```sh\n")[1].split("```")[0]
OPTIONS = re.findall(r"(RAFTPLUG_\w+)=", RECIPE)
# Without this wait, a command that fails immediately would stop the drill's node before it could contact production.
UNTIL_JUDGED = "    while kill -0 $! && ! grep -qs ': node of ' drill.log; do sleep 0.1; done\n"


@pytest.fixture(scope="module")
def production(request, tmp_path_factory):
    """Three nodes that use the manual's configuration file, with or without its cluster name."""
    with Production(tmp_path_factory.mktemp("production")) as production:
        if not request.param:
            production.file.write_text(production.file.read_text().replace('cluster = "prod"', ""))
        production.start()
        production.kv = KV(production.enter_context(production.connect()), timeout=60)
        production.kv.put(b"color", b"blue")
        yield production


@contextlib.contextmanager
def load(production):
    """Write a counter, and read it back through the old client, a new client and a mirror.  Yields a list of errors."""
    faults, is_over, kv = [], threading.Event(), production.kv

    def run():
        try:
            with kv.mirror(b"") as mirror:
                for count in itertools.count(int(kv.get(b"count") or 0) + 1):
                    assert int(kv.get(b"count") or 0) == count - 1
                    kv.put(b"count", b"%d" % count)
                    with production.connect() as new:
                        assert int(KV(new).get(b"count")) == count
                    assert int(mirror.refresh()[b"count"]) == count and b"drilled" not in mirror
                    if is_over.is_set():
                        return
                    is_over.wait(0.2)
        except BaseException as error:
            faults.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield faults
    finally:
        is_over.set()
        thread.join()


@pytest.mark.parametrize(
    ("production", "forgotten"),
    [*(("prod", each) for each in ("nothing", *OPTIONS)), ("", "RAFTPLUG_PREFIX")],
    indirect=["production"],
    scope="module",
)
def test_restore_drill_does_not_affect_production_even_if_a_variable_is_omitted(production, tmp_path, forgotten):
    script = re.sub(rf"\b{forgotten}=\S+", "FORGOTTEN=1", RECIPE)
    script, found = re.subn(r"(?m)^ *trap .*\n", lambda line: line[0] + UNTIL_JUDGED, script)
    assert found == 1
    if forgotten == "nothing":
        script = f"{RECIPE.rstrip()}\n[ $? = 0 ] || exit\n{RECIPE}"  # Twice in a row, and without the added wait.
    with load(production) as faults:
        done = subprocess.run(
            ["sh", "-c", script], cwd=tmp_path, env={**os.environ, **production.config}, capture_output=True, text=True
        )
    assert not faults and production.kv.get(b"drilled") is None
    assert [node.process.poll() for node in production.nodes.values()] == [None] * 3
    assert not (tmp_path / "drill").exists()
    if forgotten in ("nothing", "RAFTPLUG_CLUSTER", "RAFTPLUG_ARCHIVE_DIR"):
        assert done.returncode == 0, done.stderr
        assert done.stdout.count("d1 leads\nblue\n") == script.count("raftplug restore")
    else:
        assert done.returncode != 0 and done.stderr
        assert "blue" not in done.stdout or forgotten == "RAFTPLUG_DATA_DIR", "it has checked production's data"
