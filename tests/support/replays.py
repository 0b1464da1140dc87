"""Backs up a `Deployment`, and restores it to a point in time with the command."""

import contextlib
import importlib
import time
from types import SimpleNamespace
from unittest import mock

from click.testing import CliRunner

from raftplug import Settings
from raftplug.cli import main
from raftplug.client.backup import Archive
from raftplug.offline.replay import point_in_time
from support.notices import no_timed_notices


def back_up(deployment, file, groups="a"):
    """Make a backup that is dated by the virtual clock, and return each group's index in it."""
    wall = SimpleNamespace(time_ns=lambda: deployment.clock.wall_ms() * 10**6)
    module = importlib.import_module("raftplug.storage.backup_format")
    with mock.patch.object(module, "time", wall), Archive(file, len(groups)) as archive:
        return {group: deployment.client(group).backup(archive)["index"] for group in groups}


@no_timed_notices()
def restore(deployment, name, *arguments, id="past", peers="past", env=None, now_us=None):
    """Run `raftplug restore` for the directory `name`, at the virtual time unless `now_us` is given."""
    words = ["restore", *arguments, "--id", id, "--peers", peers, "--data-dir", deployment.root / name]
    wall = mock.Mock(wraps=time, time_ns=lambda: 1000 * (now_us or deployment.clock.wall_us()))
    with mock.patch.object(point_in_time, "time", wall):
        return CliRunner().invoke(main, list(map(str, words)), env=env, catch_exceptions=False)


@contextlib.contextmanager
def started(deployment, name, groups):
    """Run the only node of a restored cluster, alongside the deployment."""
    settings = Settings(min_free_disk_bytes=0)
    node = deployment.launch(
        "past", name, peers=["past"], groups=groups, settings=settings, **deployment.elsewhere(name)
    )
    yield node
    node.stop()
