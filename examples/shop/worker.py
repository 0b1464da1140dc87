"""Places and confirms the orders from each checkout.  You can run any number of workers, and kill them at any time."""

import json
import os
import sys

from raftplug_carts import Cart
from raftplug_shop import NotFound, Shop, SoldOut

import raftplug
from raftplug.errors import ClusterError


def send(id: str, customer: str, **content):
    """Stand in for a mail service.  A confirmation may be resent, so give the service `id` as an idempotency key."""
    print(json.dumps({"id": id, "to": customer, **content}), flush=True)


def confirm(shop: Shop, message):
    """Place the orders for one checkout message, and send the customer a confirmation or a refusal."""
    try:
        # The message id is the idempotency key, so a message that is delivered twice places its orders only once.
        orders = raftplug.idempotent(shop, message.id).buy_all(message.body)
    except (NotFound, SoldOut) as error:
        send(message.id, message.key, refused=repr(error))
    else:
        send(message.id, message.key, orders=[str(order.id) for order in orders])


def handle(shop: Shop, outbox: raftplug.Outbox, batch: list[raftplug.Message]):
    """Confirm each checkout of a batch.  One that raises is tried again later, and delays only its own customer."""
    done = []
    for message in batch:
        try:
            confirm(shop, message)
            done.append(message)
        except ClusterError:
            raise
        except Exception as error:
            outbox.fail(message, error)
    outbox.ack_batch(done)


def main(url: str):
    with raftplug.Client(url, group="shop") as shop_client, raftplug.Client(url, group="carts") as carts_client:
        shop = raftplug.proxy(Shop, shop_client)
        outbox = raftplug.outbox(raftplug.objects(Cart, carts_client), lease=10, attempts=10)
        while batch := outbox.receive_batch(20):
            try:
                handle(shop, outbox, batch)
            except ClusterError as error:
                print(f"a batch is left for its next delivery: {error}", file=sys.stderr)


if __name__ == "__main__":
    main(os.environ["RAFTPLUG_REDIS"])
