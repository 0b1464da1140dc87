"""What the archives of earlier releases contain: one function for each group, which writes a numbered part.

These functions run with each recorded release, and again in the tests.  So each may use only what the first release of
its group had, and must keep writing the same data.  To record a new kind of data, add a group to `GROUPS`.
"""

import json
from contextlib import closing, contextmanager, suppress
from decimal import Decimal

import pytest
import raftplug_sqlite
from click.testing import CliRunner
from raftplug_kv import KV, DistributedDict
from raftplug_primitives import Counter, Map, Queue
from raftplug_queue import Jobs

import raftplug
from raftplug.cli import main
from support.waiting import wait_until

IN_SNAPSHOT, IN_LOG, NEW = 1, 2, 3  # The numbers of the parts.  The tests write the last one.
TIMEOUT_S = 60
DAY_S = 86400
LARGE = 1001  # From release 0.3.0 on, a write of this many items is staged, which needs a newer snapshot format.
TENANTS = 100  # The most that one transaction can call.
ROW = (-(2**63), 1.5, "grün", b"\xff", None)
SCHEMA = """
    CREATE TABLE IF NOT EXISTS notes(part INTEGER PRIMARY KEY, a, b, c, d, e);
    CREATE TABLE IF NOT EXISTS audit(part REFERENCES notes, token UNIQUE, copy);
    CREATE TABLE IF NOT EXISTS spanning(text);
    CREATE VIEW IF NOT EXISTS audited AS SELECT part, token = copy FROM audit;
    CREATE TRIGGER IF NOT EXISTS noted AFTER INSERT ON notes BEGIN
        INSERT INTO audit VALUES (new.part, random(), NULL);
        UPDATE audit SET copy = token;
    END;
"""


def write_kv(client, part):
    kv = KV(client, TIMEOUT_S)
    kv.put(b"key %d" % part, b"old")
    kv.put(b"key %d" % part, b"\xff", kv.grant(DAY_S, renew=False).id)
    kv.put(b"key deleted", b"")
    kv.delete(b"key deleted")
    DistributedDict(client, "dict/", TIMEOUT_S)[str(part)] = {"grün": [part]}


def write_primitives(client, part):
    Counter(client, "counter", timeout=TIMEOUT_S).add(10**part)
    Map(client, "map", timeout=TIMEOUT_S).update({part: [1.5, b"\xff"], "last": part})
    Map(client, "large", timeout=TIMEOUT_S).update(dict.fromkeys(range(LARGE), part))
    Queue(client, "queue", timeout=TIMEOUT_S).put({"part": part}, priority=10 - part)
    # The first part holds the lock, and the later ones wait.  A `Lock` would release its ticket when the client closes.
    ticket = {"ticket": part, "holder": f"holder {part}", "value": None, "ttl": DAY_S, "limit": 1, "wait": True}
    client.propose({"op": "acquire", "kind": "lock", "name": "lock", **ticket}, TIMEOUT_S)


def write_queue(client, part):
    jobs = Jobs(client, f"tube {part}", timeout=TIMEOUT_S)
    jobs.put("buried")
    jobs.reserve(TIMEOUT_S).bury()
    jobs.put("delayed", delay=DAY_S)
    jobs.put(b"\xff", priority=part, key=f"job {part}")


def write_sqlite(client, part):
    with closing(raftplug_sqlite.connect(client, timeout=TIMEOUT_S)) as db:
        db.executescript(SCHEMA)
        with db:
            db.execute("INSERT INTO notes VALUES (?, ?, ?, ?, ?, ?)", (part, *ROW))


@contextmanager
def open_sql_transaction(client):
    """Keep a transaction open during the block, so that a snapshot has its first half, and the log has the rest."""
    with closing(raftplug_sqlite.connect(client, timeout=TIMEOUT_S)) as db, db:
        db.execute("INSERT INTO spanning VALUES ('before')")
        yield
        db.execute("INSERT INTO spanning VALUES ('after')")


def _deposit(account, part):
    account.deposit(part, amount=Decimal(f"{part}.50"))
    with suppress(ValueError, raftplug.errors.TransitionFailed):
        account.deposit(part + 10, amount=Decimal(-1))


def write_account(client, part):
    _deposit(raftplug.proxy(_account_class(), client, TIMEOUT_S), part)


def write_accounts(client, part):
    for key in ("all", f"grün {part}"):
        _deposit(raftplug.objects(_account_class(), client, TIMEOUT_S)[key], part)
    deposit_once(client, part)


def deposit_once(client, part):
    """Deposit with an idempotency key, so that repeating the call changes nothing."""
    account = raftplug.objects(_account_class(), client, TIMEOUT_S)["once"]
    raftplug.idempotent(account, f"part {part}").deposit(part, amount=Decimal(f"{part}.50"))


def write_ledgers(client, part):
    """Leave an acknowledged, a kept and a waiting message in one lane, and have the group skip a call."""
    ledgers = raftplug.objects(_ledger_class(), client, TIMEOUT_S)
    ledgers[f"part {part}"].book(part, 10 * part, 100 * part)
    with closing(raftplug.outbox(ledgers, attempts=1)) as outbox:
        outbox.ack_batch(outbox.receive_batch(timeout=TIMEOUT_S))
        outbox.fail(outbox.receive(TIMEOUT_S), f"grün {part}")
    with pytest.raises(raftplug.errors.TransitionFailed, match="the group has skipped it"):
        ledgers[f"part {part}"].exhaust_the_stack()


def write_requeued(client, part):
    """Let a message outlive five leases, so that it moves behind another one, and gets a new id."""
    jobs = Jobs(client, f"tube {part}", timeout=TIMEOUT_S)
    jobs.put("requeued")
    jobs.put("next")
    for lease in leases_of(part):
        client.propose({"op": "grant", "lease": lease, "ttl": 3600 * 10**6}, TIMEOUT_S)
        client.propose({"op": "reserve", "lease": lease, "ticket": 1, "tubes": [jobs.tube], "untimed": True}, TIMEOUT_S)
        client.propose({"op": "revoke", "lease": lease}, TIMEOUT_S)


def leases_of(part):
    return range(10 * part, 10 * part + 5)


def tenants_of(part):
    return [f"{part}.{number}" for number in range(TENANTS)]


def write_tenants(client, part):
    """Let the timers of many named objects fall due at once, have the group abort a timer, and leave a batch leased."""
    tenant = _tenant_class()
    tenants = raftplug.objects(tenant, client, TIMEOUT_S)
    keys = tenants_of(part)
    tenants.atomically(*(raftplug.Call(key, tenant.open, f"grün {key}") for key in keys))
    reads = [raftplug.Call(key, tenant.closed) for key in keys]
    wait_until(lambda: all(tenants.call_many(*reads)), "the timers", timeout=TIMEOUT_S)
    with closing(raftplug.outbox(tenants, lease=DAY_S)) as outbox:
        failed = outbox.failed_timers()
        tenants[keys[0]].set_endless_timer()
        wait_until(lambda: outbox.failed_timers() != failed, "the failed timer", timeout=TIMEOUT_S)
        tenants[keys[1]].bill(*range(10 * part, 10 * part + 4))
        ((first, _, third, _),) = outbox.receive_lanes(timeout=TIMEOUT_S)
        outbox.defer(third, 0)  # This takes effect once the second message is acknowledged.
        outbox.ack(first)


def import_tenant(url, part):
    line = json.dumps({"key": f"imported {part}", "state": {"closings": part}, "names": [f"import {part}"]})
    done = CliRunner().invoke(main, ["objects", "import", "-", "--group", "tenants", "--url", url], line)
    assert done.exit_code == 0, done.output


def _tenant_class():
    from support.recorded_tenant import Tenant

    return Tenant


def _ledger_class():
    from support.recorded_ledger import Ledger  # Releases before 0.10.0 cannot import it.

    return Ledger


def _account_class():
    from support.recorded_account import Account  # Release 0.2.0 cannot import it.

    return Account


GROUPS = {  # The first release that had the group's state machine, the function that writes a part, and the machine.
    "kv": ("0.2.0", write_kv, lambda: "kv"),
    "primitives": ("0.2.0", write_primitives, lambda: "primitives"),
    "queue": ("0.2.0", write_queue, lambda: "queue"),
    "sqlite": ("0.2.0", write_sqlite, lambda: "sqlite"),
    "account": ("0.3.0", write_account, lambda: _account_class()()),
    "accounts": ("0.4.0", write_accounts, lambda: raftplug.keyed(_account_class())),
    "ledgers": ("0.10.0", write_ledgers, lambda: raftplug.keyed(_ledger_class())),
    "requeued": ("0.10.0", write_requeued, lambda: "queue"),
    "tenants": ("0.11.0", write_tenants, lambda: raftplug.keyed(_tenant_class())),
}


def numbers_of(version):
    return tuple(map(int, version.split(".")))


def machines_of(release):
    """Return a new state machine for each group that a release has recorded."""
    return {group: make() for group, (first, _, make) in GROUPS.items() if numbers_of(first) <= numbers_of(release)}


def append_once(url, part):
    """Append to a text key in a named session, so that repeating the call changes nothing."""
    with raftplug.Client(url, "kv", session=f"part {part}") as client:
        client.propose({"op": "append", "key": "parts", "value": str(part)}, TIMEOUT_S, sequence=1)


def append_in_removed_session(url, part):
    """Append to a text key in a named session, and remove the session.  So the next call appends again."""
    with raftplug.Client(url, "kv", session="removed") as client:
        client.propose({"op": "append", "key": "removed", "value": str(part)}, TIMEOUT_S, sequence=1)
    with raftplug.Client(url, "kv") as client:
        client.remove_session("removed", TIMEOUT_S)


def write(url, clients, part):
    """Write a part to each group.  `clients` has a client for each."""
    append_once(url, part)
    if "ledgers" in clients:  # This group and `remove_session` both date from release 0.10.0.
        append_in_removed_session(url, part)
    if "tenants" in clients:
        import_tenant(url, part)
    for group, client in clients.items():
        _, write_part, _ = GROUPS[group]
        write_part(client, part)
