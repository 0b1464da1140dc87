"""The programs that use the accounts in months_end.py, and the audit of what they have recorded.

    billing_load.py caller URL ACCOUNTS RATE     until its standard input ends
    billing_load.py worker URL

Each prints a line of JSON for each call, search, or batch of invoices.  Both keep the first version of the class, as
programs do until the nodes are deployed.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import random
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

import raftplug

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from classes.billing import Account

Record = dict[str, Any]
_CLOCK_TOLERANCE_S = 0.05


def api_key(number: int) -> str:
    return hashlib.sha256(b"%d" % number).hexdigest()[:32]


def _record(**fields: Any) -> None:
    print(json.dumps(fields), flush=True)


async def _call(accounts: raftplug.AsyncObjects[Account], count: int, id: int, due: float) -> None:
    """Look up a random API key.  Then charge its account if `id` is odd, and otherwise read it."""
    key = at = error = None
    try:
        (key,) = await accounts.find("api_key", api_key(random.randrange(count)))
        account: Any = accounts[key]
        if id % 2:
            at = await raftplug.idempotent(account, str(id)).charge(id)
        else:
            await account.balance()
    except Exception as raised:
        error = f"{type(raised).__name__}: {raised}"
    _record(kind="call", id=id, key=key, due=due, end=time.time(), at=at, error=error)


async def _search(accounts: raftplug.AsyncObjects[Account]) -> None:
    while True:
        due = time.time()
        error = None
        try:
            assert await accounts.find("plan", "plan-0", limit=10)
        except Exception as raised:
            error = f"{type(raised).__name__}: {raised}"
        finally:  # Also if it is cancelled, after a phase was given up.
            _record(kind="search", due=due, end=time.time(), error=error)
        await asyncio.sleep(0.5)


async def caller(url: str, count: str, rate: str) -> None:
    """Start calls at a fixed rate, however many are unanswered, and make one search at a time."""
    client = raftplug.Client(url)
    accounts = raftplug.async_objects(Account, client)
    async with asyncio.TaskGroup() as tasks:
        end = tasks.create_task(asyncio.to_thread(sys.stdin.read))
        searches = tasks.create_task(_search(raftplug.async_objects(Account, client, timeout=3600)))
        start = time.time()
        for id in itertools.takewhile(lambda _: not end.done(), itertools.count()):
            due = start + id / float(rate)
            await asyncio.sleep(due - time.time())
            tasks.create_task(_call(accounts, int(count), id, due))
        searches.cancel()


async def worker(url: str) -> None:
    outbox = raftplug.outbox(raftplug.async_objects(Account, raftplug.Client(url)))
    while batch := await outbox.receive_batch(500):
        _record(kind="invoices", invoices=[{"id": each.id, "key": each.key, **each.body} for each in batch])
        with suppress(raftplug.errors.ClusterError):
            await outbox.ack_batch(batch)


def audit(charges: dict[int, Record], invoices: list[Record], balances: list[Record], count: int, end: float) -> Record:
    """Count the faults by kind.  `end` is when the first period has ended.

    Each acknowledged charge must be in exactly one invoice or open balance, in the period of its time.  A charge that
    was not acknowledged may be booked or not.
    """
    faults = Counter[str]()
    invoiced = Counter((each["key"], each["period"]) for each in invoices)
    faults["accounts without exactly one invoice"] = sum(invoiced[f"account-{n}", 0] != 1 for n in range(count))
    places = defaultdict(list)
    for book in (*invoices, *balances):
        faults["wrong sums"] += book["units"] != sum(book["charges"])
        for id in book["charges"]:
            places[id].append((book["key"], book["period"]))
    for id in places.keys() | charges.keys():
        faults["doubled or unknown charges"] += len(places[id]) > 1 or id not in charges
        call = charges.get(id)
        if call and not call["error"]:
            faults["lost charges"] += not places[id]
            is_timely = call["due"] - _CLOCK_TOLERANCE_S <= call["at"] <= call["end"] + _CLOCK_TOLERANCE_S
            is_right = is_timely and places[id] == [(call["key"], int(call["at"] >= end))]
            faults["charges in the wrong period"] += len(places[id]) == 1 and not is_right
    return {"charges": sum(not call["error"] for call in charges.values()), "faults": dict(+faults)}


if __name__ == "__main__":
    role, *arguments = sys.argv[1:]
    asyncio.run(caller(*arguments) if role == "caller" else worker(*arguments))
