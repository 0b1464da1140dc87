"""The results, reservations, expiries and logged schemas of earlier releases: see support/more_recorded_data.py."""

import uuid
from functools import partial

import pytest
from raftplug_queue import Jobs
from raftplug_queue.celery import broker

from support.earlier_releases import running, unpack
from support.more_recorded_data import EXPIRY_US, FOLDER, LEASE, celery_backend, finish_chord_task, machines_of
from support.recorded_data import TIMEOUT_S, numbers_of

pytestmark = pytest.mark.slow
RELEASES = sorted((path.name.removesuffix(".tar.xz") for path in FOLDER.glob("*.tar.xz")), key=numbers_of)


@pytest.fixture
def url(monkeypatch):
    monkeypatch.setattr(broker, "_brokers", brokers := {})
    yield f"memory://{uuid.uuid4().hex}"
    for each in brokers.values():
        each.close()


def opened(release, url, directory):
    return running(partial(machines_of, release), unpack(f"more/{release}", directory) / "killed", url, ["n1"])


@pytest.mark.parametrize("release", RELEASES)
def test_queue_keeps_its_result_chord_reservation_and_expiry(release, url, tmp_path):
    with opened(release, url, tmp_path) as ((node,), clients):
        client, backend = clients["queue"], celery_backend(url)
        assert backend.get_result("done") == {"grün": [1]}

        finish_chord_task(backend, 1)
        callback = Jobs(client, "celery", timeout=TIMEOUT_S).peek("ready")
        assert b'[[["result 0", "result 1"]]' in callback.body

        work = Jobs(client, "work", timeout=TIMEOUT_S)
        assert (work.stats().reserved, work.stats().ready) == (1, 0)
        client.propose({"op": "revoke", "lease": LEASE}, TIMEOUT_S)
        assert work.reserve(TIMEOUT_S).body == b"reserved"

        expiries = node.read(lambda queue: queue.expiries.capture(), timeout=TIMEOUT_S, group="queue")
        assert [row[:2] for row in expiries] == ([["expiring", EXPIRY_US]] if numbers_of(release) >= (0, 7) else [])


@pytest.mark.parametrize("release", [each for each in RELEASES if numbers_of(each) >= (0, 5)])
def test_replay_of_a_logged_schema_keeps_the_timer_of_its_last_method(release, url, tmp_path):
    with opened(release, url, tmp_path) as (_, clients):
        assert clients["alarm"].propose(["cancel"], 10) is True
