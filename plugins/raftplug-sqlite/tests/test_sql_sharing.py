"""A connection for each request needs no client for each request."""

from contextlib import closing

from raftplug_sqlite import connect, sharing

from raftplug.testing import ThreeNodes


def test_a_process_that_connects_repeatedly_keeps_its_client_until_an_idle_period_or_a_failure(monkeypatch):
    def request():
        with closing(connect(three.url)) as db:
            assert db.execute("select 1").fetchall() == [(1,)]
            return db._shared

    monkeypatch.setattr(sharing, "LINGER_S", 3600)
    with ThreeNodes("sqlite") as three:
        assert request().client._is_closed()
        (shared,) = {request() for _ in range(3)}
        shared.end_period()
        assert not shared.client._is_closed()
        shared.end_period()
        assert shared.client._is_closed()
        failed = request()
        with closing(connect(three.url)):
            failed.end_period()
            failed.retire()
            assert not failed.client._is_closed()
        assert failed.client._is_closed()
