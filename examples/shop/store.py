"""The shop's data model. Each storefront connects only to its own region."""

import hashlib
import secrets
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import boto3
from atoll_client import Client, PreconditionFailed, Read, Rejected, Write

NAMESPACE, BUCKET = "island-shop", "island-shop-images"
INITIAL_STOCK = 20
BEST_SELLER_COUNT = 3
STOCK_ERRORS = {
    "sold_out": "There is not enough stock for this order.",
    "rights_unavailable": "The remaining stock is in a region that is unreachable. Try again later.",
}
PRODUCTS = {
    "coconut": {"name": "Fresh coconut", "cents": 450},
    "parasol": {"name": "Beach parasol", "cents": 2900},
    "sailboat": {"name": "Model sailboat", "cents": 5400},
}


class SignedOut(Exception):
    """The session does not exist or has expired."""


class Store:
    """The storefront of one region."""

    def __init__(self, endpoint, s3_endpoint, session_seconds):
        self.endpoint = endpoint
        self.session_seconds = session_seconds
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

    def sessions(self, consistency):
        # Without earlier session tokens, a request never waits for a region that has been lost.
        return self.client.with_session().with_consistency(consistency).namespace(NAMESPACE)

    def sign_in(self, shopper):
        """Returns the token of a new session, once a majority of the regions has stored the session."""
        token = secrets.token_urlsafe()
        self.sessions("global_quorum").write(Write.put(session_key(token), shopper).ttl_seconds(self.session_seconds))
        return token

    def sign_out(self, token):
        self.sessions("global_quorum").write(Write.delete("register", session_key(token)))

    def authenticate(self, token):
        """Returns the shopper of a session, and extends the session."""
        if not token:
            raise SignedOut
        key = session_key(token)
        (session,) = self.sessions("local_quorum").read_many([Read("register", key)])
        if session is None:
            # A new session may not have reached this region yet.
            (session,) = self.sessions("global_quorum").read_many([Read("register", key)])
        if session is None:
            raise SignedOut
        # Most requests skip the write. Unlike a put, an extension cannot undo a concurrent sign-out.
        if session.expires_at.timestamp() - time.time() < 0.9 * self.session_seconds:
            self.sessions("local_quorum").write(Write.expire("register", key, self.session_seconds))
        return session.value.decode()

    def view(self, shopper):
        """Returns the contents of the storefront. `shopper` is None for a visitor who has not signed in."""
        products = dict(self.records.fields("products"))
        stocks = self.records.read_many(Read("bounded_counter", stock_key(sku)) for sku in products)
        for product, stock in zip(products.values(), stocks):
            product["stock"] = 0 if stock is None else stock.value
        return {
            "shopper": shopper,
            "products": products,
            "best_sellers": list(self.records.scores(SALES_KEY, reverse=True, limit=BEST_SELLER_COUNT)),
            "cart": dict(self.records.fields(cart_key(shopper))) if shopper else {},
            "orders": dict(self.records.fields(orders_key(shopper))) if shopper else {},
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
            Write.increment_scores(SALES_KEY, items),
        ]
        try:
            with suppress(PreconditionFailed):
                self.records.batch(writes)
        except Rejected as error:
            if error.code in STOCK_ERRORS:
                raise ValueError(STOCK_ERRORS[error.code]) from error
            raise


def session_key(token):
    # The hash keeps tokens out of listings and logs.
    return f"session:{hashlib.sha256(token.encode()).hexdigest()}"


# These keys share a hash tag, which allows one batch to change all of them.
SALES_KEY = "{shop}:sales"


def stock_key(sku):
    return f"{{shop}}:stock:{sku}"


def cart_key(shopper):
    return f"{{shop}}:cart:{shopper}"


def orders_key(shopper):
    return f"{{shop}}:orders:{shopper}"
