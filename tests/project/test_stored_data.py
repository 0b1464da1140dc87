"""The data of each recorded release opens with its known contents, and accepts more writes.

support/earlier_releases.py describes the archives, and support/recorded_data.py wrote their contents in numbered parts.
The newest release is a default test.  test_earlier_releases.py opens the data of releases 0.1.0 and 0.1.1.
"""

import uuid
from contextlib import closing
from datetime import date
from decimal import Decimal
from functools import partial
from itertools import product

import pytest
import raftplug_sqlite
from click.testing import CliRunner
from raftplug_kv import KV, DistributedDict
from raftplug_primitives import Counter, Map, Queue
from raftplug_queue import Jobs

import raftplug
from raftplug.cli import main
from support.earlier_releases import IDS, RELEASES, catch_up, running, unpack
from support.recorded_account import Account, Deposit
from support.recorded_data import (
    IN_LOG,
    IN_SNAPSHOT,
    LARGE,
    NEW,
    ROW,
    TENANTS,
    TIMEOUT_S,
    append_once,
    deposit_once,
    leases_of,
    machines_of,
    numbers_of,
    tenants_of,
    write,
)
from support.recorded_ledger import Ledger
from support.recorded_tenant import Tenant

ACCOUNTS = raftplug.keyed(Account)
LEDGERS = raftplug.keyed(Ledger)
KEYED_TENANTS = raftplug.keyed(Tenant)


def check_kv(client, parts):
    kv = KV(client, TIMEOUT_S)
    found = kv.range(b"key", b"kez")
    assert [(each.key, each.value, each.version) for each in found] == [(b"key %d" % n, b"\xff", 2) for n in parts]
    assert [kv.get(each.key, each.create_revision) for each in found] == [b"old"] * len(parts)
    assert [each.mod_revision for each in found] == sorted({each.mod_revision for each in found})
    assert sorted(each.lease for each in found) == [lease.id for lease in kv.leases()]
    assert DistributedDict(client, "dict/", TIMEOUT_S).copy() == {str(n): {"grün": [n]} for n in parts}
    assert client.read({"op": "get", "key": "parts"}, TIMEOUT_S) == "".join(map(str, parts))


def check_primitives(client, parts):
    assert Counter(client, "counter", timeout=TIMEOUT_S).value() == sum(10**n for n in parts)
    assert Map(client, "map", timeout=TIMEOUT_S).copy() == {n: [1.5, b"\xff"] for n in parts} | {"last": parts[-1]}
    assert Map(client, "large", timeout=TIMEOUT_S).copy() == dict.fromkeys(range(LARGE), parts[-1])
    lock = client.read({"op": "queue", "kind": "lock", "name": "lock"}, TIMEOUT_S)
    assert [each["holder"] for each in lock["holders"]] == ["holder 1"]
    assert [each["holder"] for each in lock["waiting"]] == [f"holder {n}" for n in parts[1:]]
    queue = Queue(client, "queue", timeout=TIMEOUT_S)
    assert len(queue) == len(parts)
    if NEW in parts:  # Reading the items removes them, so do that last.
        assert [queue.get(TIMEOUT_S) for _ in parts] == [{"part": n} for n in reversed(parts)]


def check_queue(client, parts):
    ids = []
    for part in parts:
        jobs = Jobs(client, f"tube {part}", timeout=TIMEOUT_S)
        buried, delayed, ready = map(jobs.peek, ("buried", "delayed", "ready"))
        assert (buried.body, delayed.body, ready.body, ready.priority) == (b"buried", b"delayed", b"\xff", part)
        assert jobs.put("a duplicate", key=f"job {part}") == ready.id
        ids += [buried.id, delayed.id, ready.id]
    assert ids == sorted(set(ids))


def check_sqlite(client, parts):
    with closing(raftplug_sqlite.connect(client, autocommit=True, timeout=TIMEOUT_S)) as db:
        assert db.execute("SELECT * FROM notes").fetchall() == [(n, *ROW) for n in parts]
        assert db.execute("SELECT * FROM audited ORDER BY part").fetchall() == [(n, 1) for n in parts]
        assert db.execute("SELECT * FROM spanning").fetchall() == ([("before",), ("after",)] if IN_LOG in parts else [])
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def contents_after(parts):
    """Return what `Account.contents` must give.  Each deposit has cancelled the timer of the one before it."""
    deposits = [Deposit(Decimal(f"{n}.50"), date(2024, 1, n), {"grün", b"\xff"}) for n in parts]
    return [deposits, [True] * len(parts), len(parts) - 1]


def check_account(client, parts):
    assert raftplug.proxy(Account, client, TIMEOUT_S).contents() == contents_after(parts)


def check_accounts(client, parts):
    accounts = raftplug.objects(Account, client, TIMEOUT_S)
    for part in parts:
        deposit_once(client, part)
    assert accounts["all"].contents() == accounts["once"].contents() == contents_after(parts)
    assert [accounts[f"grün {n}"].contents() for n in parts] == [contents_after([n]) for n in parts]


def check_ledgers(client, parts):
    ledgers = raftplug.objects(Ledger, client, TIMEOUT_S)
    keys = [f"part {n}" for n in parts]
    assert [list(ledgers.find("total", 111 * n)) for n in parts] == [[key] for key in keys]
    assert ledgers.count("total") == len(parts)
    with closing(raftplug.outbox(ledgers)) as outbox:
        kept = outbox.failed_messages()
        assert [(each.key, each.body, each.error) for each in kept] == [
            (f"part {n}", 10 * n, f"grün {n}") for n in parts
        ]
        assert outbox.receive_batch(timeout=0) == []
        if NEW in parts:  # This changes the outbox, so do it last.
            outbox.ack_batch(kept)
            assert sorted(each.body for each in outbox.receive_batch(timeout=TIMEOUT_S)) == [100 * n for n in parts]


def check_requeued(client, parts):
    for part in parts:
        jobs = Jobs(client, f"tube {part}", timeout=TIMEOUT_S)
        first = jobs.peek("ready")
        assert (first.body, jobs.stats().ready) == (b"next", 2)
        if NEW in parts:  # The worker of the last lease acknowledges its message by the old id.
            late = {"op": "delete", "id": first.id - 1, "lease": leases_of(part)[-1], "ticket": 1, "late": True}
            assert client.propose(late, TIMEOUT_S)
            assert (jobs.peek("ready").id, jobs.stats().ready) == (first.id, 1)


def check_tenants(client, parts):
    tenants = raftplug.objects(Tenant, client, TIMEOUT_S)
    keys = [key for part in parts for key in tenants_of(part)]
    assert tenants.call_many(*(raftplug.Call(key, Tenant.closed) for key in keys)) == [1] * len(keys)
    for key in keys[:: TENANTS - 1]:
        assert (tenants.names(key), tenants.owner(f"grün {key}")) == ([f"grün {key}"], key)
        assert tenants.owner(f"former grün {key}") is None
    assert [tenants[tenants.owner(f"import {n}")].closed() for n in parts] == parts
    with closing(raftplug.outbox(tenants)) as outbox:
        failed = [(each.key, each.method, "RecursionError" in each.error) for each in outbox.failed_timers()]
        assert failed == [(f"{n}.0", "_exhaust_the_stack", True) for n in parts]
        assert outbox.backlog().messages == 3 * len(parts)
        assert outbox.receive_lanes(timeout=0) == []
        for part in parts if NEW in parts else ():  # This changes the outbox, so do it last.
            second = outbox.backlog().oldest
            outbox.ack(second)
            (lane,) = outbox.receive_lanes(timeout=TIMEOUT_S)
            bodies = [each.body - 10 * part for each in (second, *lane)]
            assert (bodies, [each.attempt for each in lane]) == ([1, 2, 3], [2, 1])
            outbox.ack_batch(lane)


CHECKS = {
    "kv": check_kv,
    "primitives": check_primitives,
    "queue": check_queue,
    "sqlite": check_sqlite,
    "account": check_account,
    "accounts": check_accounts,
    "ledgers": check_ledgers,
    "requeued": check_requeued,
    "tenants": check_tenants,
}


def check(clients, parts):
    for group, client in clients.items():
        CHECKS[group](client, parts)
    if "ledgers" in clients:  # Only recordings with this group have a removed session.
        assert clients["kv"].read({"op": "get", "key": "removed"}, TIMEOUT_S) == "".join(map(str, parts))


def check_and_extend(release, path, ids, parts, restarts=False):
    """Start nodes on old data, check it, write more, and check again.  With `restarts`, restart before that check."""
    start = partial(running, partial(machines_of, release), path, url := f"memory://{uuid.uuid4().hex}", ids)
    with start() as (nodes, clients):
        append_once(url, parts[-1])
        check(clients, parts)
        write(url, clients, NEW)
        catch_up(nodes, clients)
        for node, group in product(nodes, clients):  # A repair would hide that a healthy file could not be read.
            assert node.status(group=group)["damage"]["findings"] == 0, (node.id, group)
        if not restarts:
            check(clients, [*parts, NEW])
    if restarts:
        with start() as (_, clients):
            check(clients, [*parts, NEW])


def cases(releases):
    return [pytest.param(each, marks=[] if each == RELEASES[-1] else [pytest.mark.slow]) for each in releases]


def restore(path, *options):
    command = ["restore", path / "all.backup", "--id", "new", "--peers", "new", "--data-dir", path / "new", *options]
    done = CliRunner().invoke(main, list(map(str, command)))
    assert done.exit_code == 0, done.output


@pytest.mark.parametrize("how", ["stopped", "killed"])
@pytest.mark.parametrize("release", cases(RELEASES))
def test_data_directories_keep_their_contents_and_accept_writes(release, how, tmp_path):
    # A restart also reads what this release has made of the old files.  It is left out of the default tests for speed.
    restarts = release != RELEASES[-1]
    check_and_extend(release, unpack(release, tmp_path) / how, IDS, [IN_SNAPSHOT, IN_LOG], restarts)


@pytest.mark.parametrize("release", cases(RELEASES))
def test_restored_backup_has_its_contents_and_accepts_writes(release, tmp_path):
    restore(unpack(release, tmp_path))
    check_and_extend(release, tmp_path, ["new"], [IN_SNAPSHOT])


@pytest.mark.parametrize("release", cases(each for each in RELEASES if numbers_of(each) >= (0, 8)))
def test_log_archive_brings_a_backup_up_to_date(release, tmp_path):
    machines = {"account": f"{__name__}:Account", "accounts": f"{__name__}:ACCOUNTS"}
    machines |= {"ledgers": f"{__name__}:LEDGERS", "requeued": "queue", "tenants": f"{__name__}:KEYED_TENANTS"}
    groups = [f"--group={group}={machines.get(group, group)}" for group in machines_of(release)]
    restore(unpack(release, tmp_path), "--archive", tmp_path / "archive", *groups)
    check_and_extend(release, tmp_path, ["new"], [IN_SNAPSHOT, IN_LOG])
