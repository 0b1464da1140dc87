"""The shop's web API.  It works with both versions of the plugin."""

import os
from contextlib import asynccontextmanager
from decimal import Decimal
from typing import Annotated
from uuid import UUID

from fastapi import FastAPI, Query, Request
from fastapi.responses import JSONResponse
from raftplug_shop import NotFound, Order, Product, Shop, SoldOut

import raftplug
from raftplug.errors import ClusterError

Count = Annotated[int, Query(ge=1)]


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with raftplug.Client(os.environ["RAFTPLUG_REDIS"], group="shop") as client:
        yield {"shop": raftplug.async_proxy(Shop, client, timeout=30)}


app = FastAPI(lifespan=lifespan)
app.add_exception_handler(NotFound, lambda _, error: JSONResponse({"error": str(error)}, 404))
app.add_exception_handler(SoldOut, lambda _, error: JSONResponse({"error": "sold out", "left": error.left}, 409))
app.add_exception_handler(ClusterError, lambda _, error: JSONResponse({"error": str(error)}, 503))


@app.post("/products/{name}")
async def supply(request: Request, name: str, price: Annotated[Decimal, Query(ge=0)], count: Count) -> Product:
    return await request.state.shop.supply(name, price, count)


@app.get("/products/{name}")
async def product(request: Request, name: str) -> Product:
    return await request.state.shop.product(name)


@app.post("/reservations")
async def reserve(
    request: Request, product: str, count: Count = 1, seconds: Annotated[float, Query(gt=0, le=3600)] = 600
) -> UUID:
    return await request.state.shop.reserve(product, count, seconds)


@app.put("/orders/{reservation}")
async def buy(request: Request, reservation: UUID) -> Order:
    return await request.state.shop.buy(reservation)


@app.get("/orders")
async def orders(request: Request, start: Annotated[int, Query(ge=0)] = 0) -> list[Order]:
    return await request.state.shop.list_orders(start)
