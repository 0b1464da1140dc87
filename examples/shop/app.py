"""The shop's web API.  It works with both versions of the plugin."""

import os
from contextlib import asynccontextmanager
from decimal import Decimal
from typing import Annotated
from uuid import UUID

from fastapi import FastAPI, Header, Path, Query, Request
from fastapi.responses import JSONResponse
from raftplug_carts import Cart, EmptyCart
from raftplug_shop import NotFound, Order, Product, Shop, SoldOut

import raftplug
from raftplug import idempotent
from raftplug.errors import ClusterError, IdempotencyConflict, InvalidArgument, NameAlreadyClaimed

Count = Annotated[int, Query(ge=1)]
Customer = Annotated[str, Path(pattern=r"^[\w.@-]+$", max_length=100)]
Key = Annotated[str | None, Header(alias="Idempotency-Key", min_length=1, max_length=100)]


@asynccontextmanager
async def lifespan(app: FastAPI):
    url = os.environ["RAFTPLUG_REDIS"]
    async with raftplug.Client(url, group="shop") as shop, raftplug.Client(url, group="carts") as carts:
        yield {
            "shop": raftplug.async_proxy(Shop, shop, timeout=30),
            "carts": raftplug.async_objects(Cart, carts, timeout=30),
        }


app = FastAPI(lifespan=lifespan)
app.add_exception_handler(NotFound, lambda _, error: JSONResponse({"error": str(error)}, 404))
app.add_exception_handler(EmptyCart, lambda _, error: JSONResponse({"error": str(error)}, 409))
app.add_exception_handler(NameAlreadyClaimed, lambda _, error: JSONResponse({"error": str(error)}, 409))
app.add_exception_handler(IdempotencyConflict, lambda _, error: JSONResponse({"error": str(error)}, 422))
app.add_exception_handler(InvalidArgument, lambda _, error: JSONResponse({"error": str(error)}, 422))
app.add_exception_handler(ClusterError, lambda _, error: JSONResponse({"error": str(error)}, 503))


@app.exception_handler(SoldOut)
def sold_out(_: Request, error: SoldOut) -> JSONResponse:
    return JSONResponse({"error": "sold out", "left": error.left}, 409)


@app.post("/products/{name}")
async def supply(
    request: Request, name: str, price: Annotated[Decimal, Query(ge=0)], count: Count, key: Key = None
) -> Product:
    return await idempotent(request.state.shop, key).supply(name, price, count)


@app.get("/products/{name}")
async def product(request: Request, name: str) -> Product:
    return await request.state.shop.product(name)


@app.get("/products/{name}/carts")
async def carts_with(request: Request, name: str, after: str | None = None) -> dict[str, list[str] | str | None]:
    page = await request.state.carts.find("products", name, after=after, limit=100)
    return {"customers": list(page), "next": page.next}


@app.post("/reservations")
async def reserve(
    request: Request,
    product: str,
    count: Count = 1,
    seconds: Annotated[float, Query(gt=0, le=3600)] = 600,
    key: Key = None,
) -> UUID:
    return await idempotent(request.state.shop, key).reserve(product, count, seconds)


@app.put("/orders/{reservation}")
async def buy(request: Request, reservation: UUID) -> Order:
    return await request.state.shop.buy(reservation)


@app.get("/orders")
async def orders(request: Request, start: Annotated[int, Query(ge=0)] = 0) -> list[Order]:
    return await request.state.shop.list_orders(start)


@app.post("/carts/{customer}/items")
async def add(request: Request, customer: Customer, product: str, count: Count = 1, key: Key = None) -> dict[str, int]:
    return await idempotent(request.state.carts[customer], key).add(product, count)


@app.get("/carts/{customer}")
async def cart(request: Request, customer: Customer) -> dict[str, int]:
    return await request.state.carts[customer].contents()


@app.put("/carts/{customer}/names/{name}")
async def share(request: Request, customer: Customer, name: str) -> None:
    await request.state.carts[customer].share(name)


@app.get("/shared/{name}")
async def shared_cart(request: Request, name: str) -> dict[str, int]:
    customer = await request.state.carts.owner(f"share:{name}")
    if customer is None:
        raise NotFound(f"no cart is shared as {name}")
    return await request.state.carts[customer].contents()


@app.post("/carts/{customer}/checkout")
async def checkout(request: Request, customer: Customer, key: Key = None) -> str:
    return await idempotent(request.state.carts[customer], key).checkout()
