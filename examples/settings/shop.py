"""A web service whose processes share their settings: a change is everywhere at once, and survives them all.

Each process has the settings in memory, so that a request costs no round trip.  A watch keeps them up to date.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from threading import Event, Thread
from typing import Annotated, Any

from fastapi import Body, FastAPI
from raftplug_kv import DistributedDict

from raftplug import Client
from raftplug.errors import RaftplugError


def follow(shared: DistributedDict, stopping: Event) -> None:
    """Reload the cache after each change.  After an error, such as an outage, start over."""
    while not stopping.is_set():
        try:
            changes = shared.watch(require_leader=True)  # Before the copy, so that no change is missed.
            app.state.settings = shared.copy()
            for _ in changes:
                app.state.settings = shared.copy()
        except RaftplugError as error:
            if not stopping.wait(1):
                logging.getLogger("shop").warning("the settings may be stale: %s", error)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Runs in each worker, after any fork."""
    async with Client(os.environ["RAFTPLUG_REDIS"]) as client:
        shared, stopping = DistributedDict(client, "settings/"), Event()
        app.state.shared, app.state.settings = shared, shared.copy()
        Thread(target=follow, args=(shared, stopping), daemon=True).start()
        yield
        stopping.set()


app = FastAPI(lifespan=lifespan)


@app.get("/price/{net}")
def price(net: float) -> str:
    """The price of a thing with VAT."""
    settings = app.state.settings
    return f"{net * (1 + settings.get('vat', 0)):.2f} {settings.get('currency', 'EUR')}"


@app.get("/settings")
def show() -> dict[str, Any]:
    """The settings as this process uses them."""
    return dict(app.state.settings)


@app.put("/settings/{name}")
def change(name: str, value: Annotated[Any, Body()]) -> None:
    """Change a setting for all processes."""
    app.state.shared[name] = value
