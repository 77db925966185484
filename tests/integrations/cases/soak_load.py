"""The clients of the soak and upgrade tests, and their record of every acknowledged write."""

import collections
import copy
import hashlib
import json
import os
import random
import re
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from functools import partial

from cluster import Failed, until
from cases.feed import Consumer
from harness import MIB, check, check_equal, note, request
from cases.sse import MODES, read_options
from cases.storage import error_of
from workload import write_batch

# Far longer than any fault, and shorter than the retention of idempotency records.
RETRY_SECONDS = 300
# Time after which a key is reused. Objects are packed, tiered and corrupted in the meantime.
REUSE_SECONDS = 180
TICKETS = 10**9

# A request that had to be repeated or was slow. Each failure has its start time, end time and error.
Delay = collections.namedtuple("Delay", "node description started seconds failures")
SLOW_SECONDS = 1
delays = collections.deque(maxlen=100_000)


def retry(description, attempt):
    """Polls like `until`. Also retries status 500, which a node with a corrupt database can return."""
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            return until(description, attempt, 60, pause=2)
        except Failed as error:
            if time.monotonic() > deadline or not re.search("timed out after|returned 500", str(error)):
                raise
            note(f"retrying: {error}")
            time.sleep(2)


def send(node, description, attempt):
    """Repeats a client request to `node` until it succeeds, and adds it to `delays` if it was delayed."""
    started, failures = time.monotonic(), []

    def record_failure():
        sent = time.monotonic()
        try:
            return [attempt()]
        except Exception as error:
            failures.append((sent, time.monotonic(), error))
            raise

    try:
        return retry(description, record_failure)[0]
    finally:
        seconds = time.monotonic() - started
        if failures or seconds > SLOW_SECONDS:
            delays.append(Delay(node.name, description, started, seconds, failures))


def call(node, method, path, body=None, headers=None):
    """Repeats a request until it succeeds, and returns the body. A write takes effect once."""
    headers = (headers or {}) | ({} if method == "GET" else {"Idempotency-Key": uuid.uuid4().hex})
    return send(node, f"{method} {path} succeeds", lambda: request(node, method, f"/v1/data/{path}", body, headers).read())


class Keys:
    """A bounded set of keys, with the expected state of each.

    A write with an unknown outcome is repeated until it is acknowledged, so a key has exactly one
    valid state. The key is reused only after every region has returned that state, so an overwrite
    cannot hide a loss. Subclasses implement `write` and `read`.
    """

    def __init__(self, name, rate, in_tenant=False):
        self.name, self.rate, self.in_tenant = name, rate, in_tenant
        self.free, self.unverified = collections.deque(range(max(20, int(rate * REUSE_SECONDS)))), collections.deque()
        # The write count and the state of each key, unless a write to the key is in flight.
        self.expected = {}
        self.verified, self.lost = 0, set()

    def client(self, node):
        return node.tenant if self.in_tenant else node

    def step(self, node):
        try:
            key = self.free.popleft()
        except IndexError:
            return
        count, state = self.expected.pop(key, (0, None))
        self.expected[key] = count + 1, self.write(self.client(node), key, count + 1, state)
        self.unverified.append(key)

    def differences(self, node, keys):
        """Returns the wrong states among `keys`, except for keys that were written during the read."""
        expected = self.expected.copy()
        found = self.read(self.client(node), keys)
        stable = [key for key in keys if key in expected and self.expected.get(key) is expected[key]]
        return {key: {"found": found.get(key), "expected": expected[key][1]} for key in stable if found.get(key) != expected[key][1]}

    def wait_for(self, node, keys):
        """Waits until `node` returns the expected states. Each lost write is reported once."""

        def has_caught_up():
            nonlocal keys
            if keys := self.differences(node, list(keys)):
                raise ValueError(f"{len(keys)} keys differ, including {min(keys.items())}")
            return True

        try:
            retry(f"{node.name} has all acknowledged writes to {self.name}", has_caught_up)
        except Failed:
            if isinstance(keys, dict):
                self.lost.update(keys)
            raise

    def verify(self, nodes, all_keys):
        """Waits until `nodes` return all writes so far, and then releases their keys for reuse."""
        written = list(self.unverified)
        keys = set(self.expected if all_keys else written) - self.lost
        with ThreadPoolExecutor(len(nodes)) as pool:
            list(pool.map(lambda node: self.wait_for(node, keys), nodes))
        for _ in written:
            if (key := self.unverified.popleft()) not in self.lost:
                self.free.append(key)
                self.verified += 1


class Records(Keys):
    """Each key is a hash tag with all record types, including a counter of its writes."""

    def __init__(self, name, rate, levels=("local_quorum",), **options):
        super().__init__(name, rate, **options)
        self.levels = levels

    def write(self, node, key, count, previous):
        node = copy.copy(node)
        node.headers = node.headers | {"Atoll-Consistency": random.choice(self.levels)}
        state = write_batch(node, self.name, key, count, partial(send, node))
        # The older map field names the region of the previous write.
        return state | {row: value for row, value in (previous or {}).items() if row[0] == "map" and row in state}

    def read(self, node, _):
        snapshot, states = Consumer(self.name), collections.defaultdict(dict)
        snapshot.read(node)
        for row, value in snapshot.replica.items():
            states[int(row[1][1:].split("}")[0])][row] = value
        return states

    def rows(self):
        return {row: value for _, state in self.expected.values() for row, value in state.items()}


class Objects(Keys):
    """The key determines an object's size, class and encryption, so the live data has a stable size."""

    SIZES = (100, 4000, 20_000, 40_000, 70_000, 140_000, 300_000)
    CLASSES = ("STANDARD", "STANDARD_IA", "GLACIER_IR")
    ENCRYPTION = ("plain", *MODES)

    def __init__(self, name, rate, is_locked=False, **options):
        super().__init__(name, rate, **options)
        self.is_locked, self.uploads = is_locked, set()

    def write(self, node, key, count, previous):
        s3, target = node.s3_once, {"Bucket": self.name, "Key": str(key)}
        found = self.read(node, [key])
        check_equal(f"{self.name} on {node.name} before an overwrite", found, {key: previous})
        if previous and (key + count) % 8 == 0:
            send(node, f"{node.name} deletes {target}", lambda: s3.delete_object(**target))
            return None
        size = 5 * MIB + 1000 if key == 100 else self.SIZES[key % 7]
        body = os.urandom(size) if key % 2 else os.urandom(size // 2).hex().encode()
        options = {"StorageClass": self.CLASSES[key % 3], "Tagging": "test=soak", **MODES[self.ENCRYPTION[key % 5]]}
        if self.is_locked:
            retain_until = datetime.now(timezone.utc) + timedelta(seconds=RETRY_SECONDS)
            options |= {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": retain_until}

        def upload():
            if size <= 5 * MIB:
                return s3.put_object(**target, **options, Body=body)
            started = target | {"UploadId": s3.create_multipart_upload(**target, **options)["UploadId"]}
            parts = [
                {"PartNumber": number, "ETag": s3.upload_part(**started, PartNumber=number, Body=part)["ETag"]}
                for number, part in enumerate((body[: 5 * MIB], body[5 * MIB :]), 1)
            ]
            return s3.complete_multipart_upload(**started, MultipartUpload={"Parts": parts})

        response = send(node, f"{node.name} stores {target}", upload)
        self.uploads.add((str(key), response["ETag"].strip('"')))
        if self.is_locked:
            (error,) = retry(f"{node.name} responds", lambda: [error_of(s3.delete_object, **target, VersionId=response["VersionId"])])
            check(error or datetime.now(timezone.utc) > retain_until, f"{node.name} deleted a locked version of {target}")
        return hashlib.sha256(body).hexdigest()

    def read(self, node, keys):
        def digest(key):
            try:
                found = node.s3_once.get_object(Bucket=self.name, Key=str(key), **read_options(self.ENCRYPTION[key % 5]))
            except node.s3_once.exceptions.NoSuchKey:
                return None
            return hashlib.sha256(found["Body"].read()).hexdigest()

        return {key: send(node, f"{node.name} reads {self.name}/{key}", partial(digest, key)) for key in keys}


class Contention:
    """Writes the same few records from all regions."""

    name = "shared"

    def __init__(self, rate):
        self.rate, self.sales = rate, []

    def step(self, node):
        operations = [
            {"op": "add", "type": "bounded_counter", "key": "{sale}", "add": -1},
            {"op": "add", "type": "counter", "key": "{sale}", "add": 1},
            {"op": "put", "type": "register", "key": "{sale}", "value": node.name},
        ]
        call(node, "POST", "shared/batch", {"operations": operations})
        self.sales.append(node.name)
        call(node, "PUT", f"sessions/registers/{uuid.uuid4()}?ttl_seconds=10", node.name)
        # The first write replaces all siblings, and the second adds a sibling.
        cart = f"carts/registers/{node.name}"
        call(node, "PUT", cart, {"tea": (count := len(self.sales))})
        call(node, "PUT", cart, {"jam": count}, {"Atoll-Context": "-"})
        retry(f"{node.name} merges the cart", lambda: json.loads(call(node, "GET", cart)) == {"tea": count, "jam": count})

    def verify(self, nodes):
        for node in nodes:
            found = {kind: json.loads(call(node, "GET", f"shared/{kind}/%7Bsale%7D"))["value"] for kind in ("counters", "bounded_counters")}
            check_equal(f"sales on {node.name}", found, {"counters": len(self.sales), "bounded_counters": TICKETS - len(self.sales)})
            retry(f"the sessions have expired on {node.name}", lambda: not node.get("/v1/data/sessions/registers")["keys"])
