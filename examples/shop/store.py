"""The shop's data model. Every operation completes within one region."""

import secrets
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import boto3
from atoll_client import Client, PreconditionFailed, Write

NAMESPACE, BUCKET = "island-shop", "island-shop-images"
INITIAL_STOCK = 20
PRODUCTS = {
    "coconut": {"name": "Fresh coconut", "cents": 450},
    "parasol": {"name": "Beach parasol", "cents": 2900},
    "sailboat": {"name": "Model sailboat", "cents": 5400},
}


class Store:
    """The storefront of one region."""

    def __init__(self, endpoint, s3_endpoint):
        self.endpoint = endpoint
        self.client = Client(endpoint)
        self.records = self.client.namespace(NAMESPACE)
        self.s3 = boto3.client(
            "s3",
            "us-east-1",
            endpoint_url=s3_endpoint,
            aws_access_key_id="anonymous",
            aws_secret_access_key="anonymous",
        )

    def seed(self):
        """Creates the catalog, unless an earlier run has done so."""
        if list(self.records.fields("products")):
            return
        with suppress(self.s3.exceptions.BucketAlreadyOwnedByYou):
            self.s3.create_bucket(Bucket=BUCKET)
        for sku in PRODUCTS:
            image = Path(__file__).with_name("images") / f"{sku}.svg"
            self.s3.put_object(Bucket=BUCKET, Key=sku, Body=image.read_bytes(), ContentType="image/svg+xml")
            with suppress(PreconditionFailed):
                self.records.write(Write.increment(f"stock:{sku}", INITIAL_STOCK).if_absent())
        self.records.write(Write.set_fields("products", PRODUCTS))

    def image(self, sku):
        return self.s3.get_object(Bucket=BUCKET, Key=sku)["Body"].read()

    def view(self, shopper):
        products = dict(self.records.fields("products"))
        for sku, product in products.items():
            product["stock"] = self.records.counter(f"stock:{sku}").value
        return {
            "products": products,
            "cart": dict(self.records.fields(cart_key(shopper))),
            "orders": dict(self.records.fields(orders_key(shopper))),
        }

    def add(self, shopper, sku):
        if self.records.field("products", sku) is None:
            raise ValueError("This product does not exist.")
        # Each item has its own field, so additions in different regions never conflict.
        self.records.write(Write.set_fields(cart_key(shopper), {secrets.token_hex(8): sku}))

    def remove(self, shopper, item):
        self.records.write(Write.remove_fields(cart_key(shopper), [item]))

    def checkout(self, shopper, order_id, region):
        """Turns the cart into an order. Repeating the call with the same ID completes that order."""
        if cart := dict(self.records.fields(cart_key(shopper))):
            order = {"items": Counter(cart.values()), "region": region, "time": time.time()}
            place = Write.set_fields(orders_key(shopper), {order_id: order}).if_absent()
            with suppress(PreconditionFailed):
                self.records.batch([place, Write.remove_fields(cart_key(shopper), cart)])
        order = self.records.field(orders_key(shopper), order_id)
        if order is None:
            raise ValueError("The cart is empty.")
        # Idempotency keys are local to a region, so only the order's region adjusts the stock.
        if order.value["region"] == region:
            for sku, count in order.value["items"].items():
                self.records.write(
                    Write.increment(f"stock:{sku}", -count), idempotency_key=f"{shopper}:{order_id}"
                )


# The shopper is the hash tag of both keys, which allows one batch to change both.
def cart_key(shopper):
    return f"{{{shopper}}}:cart"


def orders_key(shopper):
    return f"{{{shopper}}}:orders"
