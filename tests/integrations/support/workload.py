"""Writes and reads test data. A state is a dictionary from (type, key, member or field) to value."""

import hashlib
import json
import os
import random
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from cluster import until
from harness import JOB_SECONDS, MIB, cli, request


def write_batch(node, namespace, tag, number, retry=until):
    """Writes all record types in one batch. Returns the state of `tag` after batches 1 to `number`."""
    key, new, old = f"{{{tag}}}", str(number), str(number - 2)
    operations = [
        {"op": "put", "type": "register", "key": key, "value": f"{node.region} {new}"},
        {"op": "put", "type": "register", "key": f"{key}:{new}", "value": new},
        {"op": "delete", "type": "register", "key": f"{key}:{old}"},
        {"op": "add", "type": "counter", "key": key, "add": 1},
        {"op": "update", "type": "set", "key": key, "add": [new], "remove": [old]},
        {"op": "update", "type": "map", "key": key, "set": {new: [node.region]}, "remove": [old]},
        {"op": "put", "type": "flag", "key": key, "enabled": number % 2 == 1},
    ]
    path, headers = f"/v1/data/{namespace}/batch", {"Idempotency-Key": uuid.uuid4().hex}
    retry("a batch is accepted", lambda: json.load(request(node, "POST", path, {"operations": operations}, headers)))
    state = {("register", key, ""): f"{node.region} {new}", ("counter", key, ""): number, ("flag", key, ""): number % 2 == 1}
    for part in map(str, range(max(1, number - 1), number + 1)):
        state |= {("register", f"{key}:{part}", ""): part, ("set", key, part): True, ("map", key, part): [node.region]}
    return state


def object_state(key, body, etag, metadata):
    return {("object", key, ""): (hashlib.sha256(body).hexdigest()[:16], etag, metadata)}


def put_object(node, bucket, key, size, marker=b""):
    """Uploads random data, in two parts if it exceeds 5 MiB. Returns the state of the object."""
    # The marker recurs, so that every chunk contains it.
    body = b"".join(marker + os.urandom(4096) for _ in range(0, size, 4096))[:size]
    s3, target, metadata = node.s3, {"Bucket": bucket, "Key": key}, {"writer": node.name}
    if size <= 5 * MIB:
        response = s3.put_object(**target, Body=body, Metadata=metadata)
    else:
        target["UploadId"] = s3.create_multipart_upload(**target, Metadata=metadata)["UploadId"]
        parts = [
            {"PartNumber": number, "ETag": s3.upload_part(**target, PartNumber=number, Body=part)["ETag"]}
            for number, part in enumerate((body[: 5 * MIB], body[5 * MIB :]), 1)
        ]
        response = s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts})
    return object_state(key, body, response["ETag"], metadata)


def populate(node, prefix, sizes, namespace="shop", bucket="photos"):
    """Writes one new object and one new batch for each size. Returns their state."""
    state = {}
    for index, size in enumerate(sizes):
        state |= write_batch(node, namespace, f"{prefix}-{index}", 1) | put_object(node, bucket, f"{prefix}/{index}", size)
    return state


def read_records(node, namespace):
    state = {}
    for line in map(json.loads, cli(node, "export", namespace).splitlines()):
        parts = {"": line["value"]} if "value" in line else line.get("fields") or dict.fromkeys(line["members"], True)
        state |= {(line["type"], line["key"], part): value for part, value in parts.items()}
    return state


def read_state(node, namespace="shop", bucket="photos"):
    state = read_records(node, namespace)
    for page in node.s3.get_paginator("list_objects_v2").paginate(Bucket=bucket):
        for entry in page.get("Contents", []):
            found = node.s3.get_object(Bucket=bucket, Key=entry["Key"])
            state |= object_state(entry["Key"], found["Body"].read(), found["ETag"], found["Metadata"])
    return state


class Load:
    """Context manager that calls each step in its own thread with the numbers 0, 1, 2 and so on."""

    def __init__(self, steps):
        self.stopped, self.counts = threading.Event(), [0] * len(steps)
        self.pool = ThreadPoolExecutor(len(steps))
        self.futures = [self.pool.submit(self.repeat, *entry) for entry in enumerate(steps)]

    def repeat(self, index, step):
        while not self.stopped.wait(random.uniform(0, 0.3)):
            step(self.counts[index])
            self.counts[index] += 1

    def raise_errors(self):
        for future in self.futures:
            if future.done():
                future.result()

    def advance(self, count):
        """Waits until every thread has completed `count` more steps."""
        before = list(self.counts)

        def has_advanced():
            return any(future.done() for future in self.futures) or all(new >= old + count for new, old in zip(self.counts, before))

        until(f"every writer has completed {count} more writes", has_advanced, JOB_SECONDS)
        self.raise_errors()

    def __enter__(self):
        return self

    def __exit__(self, error_type, *_):
        self.stopped.set()
        self.pool.shutdown()
        if not error_type:
            self.raise_errors()


class History:
    """The client's record of its writes. Each hash tag and each object has only one writer."""

    # An HLC timestamp can be ahead of the wall clock by up to `max_clock_drift_ms`.
    DRIFT_SECONDS = 0.5

    def __init__(self):
        self.writes = {}

    def record(self, unit, started, state):
        self.writes.setdefault(unit, [(0, 0, {})]).append((started, time.time(), state))

    def write_records(self, node, number):
        tag, started = f"{node.name}-{number % 4}", time.time()
        self.record(f"{{{tag}}}", started, write_batch(node, "shop", tag, number // 4 + 1))

    def write_objects(self, node, number):
        """Overwrites and deletes a few small objects, and occasionally adds a multipart object."""
        key, size, started = f"{node.name}/{number % 7}", random.choice((0, 100, 20_000, 300_000)), time.time()
        if number in (0, 20, 60):
            key, size = f"{node.name}/multipart-{number}", 5 * MIB + 1000
        if number % 5 == 4:
            node.s3.delete_object(Bucket="photos", Key=key)
            self.record(key, started, {})
        else:
            self.record(key, started, put_object(node, "photos", key, size))

    def expected(self, at, found):
        """Returns the state at `at`. A concurrent write counts only if `found` has all its effects."""
        expected = {}
        for unit, writes in self.writes.items():
            required = [state for _, finished, state in writes if finished < at - self.DRIFT_SECONDS]
            allowed = [state for started, _, state in writes[len(required) :] if started <= at]
            actual = {row: value for row, value in found.items() if row[1].split(":")[0] == unit}
            expected |= actual if actual in allowed else required[-1]
        return expected
