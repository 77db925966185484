"""The shop's data model. Each storefront connects only to its own region."""

import secrets
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import boto3
from atoll_client import Client, PreconditionFailed, Rejected, Write

NAMESPACE, BUCKET = "island-shop", "island-shop-images"
INITIAL_STOCK = 20
STOCK_ERRORS = {
    "sold_out": "There is not enough stock for this order.",
    "rights_unavailable": "The remaining stock is in a region that is unreachable. Try again later.",
}
PRODUCTS = {
    "coconut": {"name": "Fresh coconut", "cents": 450},
    "parasol": {"name": "Beach parasol", "cents": 2900},
    "sailboat": {"name": "Model sailboat", "cents": 5400},
}


class Store:
    """The storefront of one region."""

    def __init__(self, endpoint, s3_endpoint):
        self.endpoint = endpoint
        self.client = Client(endpoint, timeout=8)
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
                self.records.write(Write.create_bounded(stock_key(sku), INITIAL_STOCK).if_absent())
        self.records.write(Write.set_fields("products", PRODUCTS))

    def image(self, sku):
        return self.s3.get_object(Bucket=BUCKET, Key=sku)["Body"].read()

    def view(self, shopper):
        products = dict(self.records.fields("products"))
        for sku, product in products.items():
            stock = self.records.bounded_counter(stock_key(sku))
            product["stock"] = 0 if stock is None else stock.value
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
        """Turns the cart into an order. Repeating the call with the same ID has no effect."""
        cart = dict(self.records.fields(cart_key(shopper)))
        if not cart:
            if self.records.field(orders_key(shopper), order_id) is None:
                raise ValueError("The cart is empty.")
            return
        items = Counter(cart.values())
        order = {"items": items, "region": region, "time": time.time()}
        writes = [
            Write.set_fields(orders_key(shopper), {order_id: order}).if_absent(),
            Write.remove_fields(cart_key(shopper), cart),
            *(Write.add_bounded(stock_key(sku), -count) for sku, count in items.items()),
        ]
        try:
            with suppress(PreconditionFailed):
                self.records.batch(writes)
        except Rejected as error:
            if error.code in STOCK_ERRORS:
                raise ValueError(STOCK_ERRORS[error.code]) from error
            raise


# These keys share a hash tag, which allows one batch to change all of them.
def stock_key(sku):
    return f"{{shop}}:stock:{sku}"


def cart_key(shopper):
    return f"{{shop}}:cart:{shopper}"


def orders_key(shopper):
    return f"{{shop}}:orders:{shopper}"
