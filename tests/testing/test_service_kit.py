"""The service contract checks pass a correct service, and report what a faulty service does wrong."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any
from urllib.parse import urlsplit

import pytest

from raftplug.node.node import Node
from raftplug.testing.kits import FAILED, Check, run, service
from support.servers import Sum

URL = "sum://127.0.0.1:0"


async def adds(node: Node, group: str, url: str) -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            while line := await reader.readline():
                writer.write(b"%d\n" % await node.propose(int(line), group=group))

    address = urlsplit(url)
    async with await asyncio.start_server(talk, address.hostname, address.port) as listener:
        await listener.serve_forever()


async def returns(node: Node, group: str, url: str) -> None: ...


async def raises(node: Node, group: str, url: str) -> None:
    raise ValueError("no luck")


async def blocks(node: Node, group: str, url: str) -> None:
    time.sleep(10)


async def goes_on(node: Node, group: str, url: str) -> None:
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await adds(node, group, url)


async def listens_for_ever(node: Node, group: str, url: str) -> None:
    address = urlsplit(url)
    listener = await asyncio.start_server(lambda *_: None, address.hostname, address.port)
    listeners.append(listener)
    await asyncio.Event().wait()


async def ends_without_its_leader(node: Node, group: str, url: str) -> None:
    leader, task = node.leader, asyncio.create_task(adds(node, group, url))
    while node.leader == leader:
        await asyncio.sleep(0.01)
    task.cancel()


listeners: list[Any] = []


@pytest.mark.slow_cases
@pytest.mark.parametrize("check", service.checks(adds, Sum, URL), ids=str)
def test_correct_service_passes_every_check(check: Check) -> None:
    check()


@pytest.mark.parametrize(
    ("serve", "number", "why"),
    [
        (returns, 0, "the service exited on its own: it returned"),
        (raises, 0, "the service exited on its own: ValueError: no luck"),
        (blocks, 0, "it blocks the event loop for 3 s"),
        (goes_on, 0, "the service still runs 5 s after it was cancelled"),
        (listens_for_ever, 0, "it still accepts connections after cancellation"),
        (ends_without_its_leader, 2, "the service exited on its own"),
    ],
)
@pytest.mark.slow
def test_faulty_service_fails_the_matching_check_with_the_reason(serve: Any, number: int, why: str) -> None:
    (found,) = run([service.checks(serve, Sum, URL)[number]])
    assert found.result == FAILED
    assert why in found.why
