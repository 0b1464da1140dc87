"""The progress line of `raftplug demo`."""

from types import SimpleNamespace

import pytest

from raftplug.cli.commands.demo.screen import Screen


@pytest.mark.parametrize("stale", [{}, {"leader": None}, {"leader": "n1"}])
def test_progress_line_shows_no_leader_only_while_no_operation_completes(stale, monkeypatch, capsys):
    monkeypatch.setattr("raftplug.cli.commands.demo.screen._INTERVAL_S", {False: 0})
    load = SimpleNamespace(done=lambda: 10_000, recent_ms=lambda _: (1, 2), history=SimpleNamespace(acknowledged=5))
    screen = Screen(to_stderr=False)
    for status in (stale, stale, {"leader": "n2"}):
        screen.show(status, {"n1"}, load)
    endings = [line.partition("acknowledged")[2].strip() for line in capsys.readouterr().out.splitlines()]
    assert endings == ["", "no leader", "n2 leads"]
