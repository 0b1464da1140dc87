"""`raftplug sql transactions` and `raftplug sql kill`."""

from __future__ import annotations

from typing import Any

from raftplug import Client
from raftplug.errors import InvalidArgument


def listed(client: Client, timeout: float) -> list[dict[str, Any]]:
    """Return the open transaction and the transactions that are waiting for it."""
    return list(client.read({"op": "transactions"}, timeout))


def kill(client: Client, name: str, timeout: float) -> dict[str, Any]:
    """Roll back the transaction whose id is `name`, and return its row from `listed`."""
    for row in listed(client, timeout):
        if str(row["id"]) == name:
            client.propose({"op": "rollback", "ticket": row["id"]}, timeout)
            return row | {"state": "rolled back"}
    raise InvalidArgument(f"there is no transaction {name!r}: see `raftplug sql transactions`")
