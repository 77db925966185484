"""Writers that track the expected state of each object, and checks of that state in all regions.

Object contents are represented as pieces generated from seeds. Some pieces appear in many objects,
so that those objects share chunks.
"""

import contextlib
import functools
import io
import random
import threading
from concurrent.futures import ThreadPoolExecutor

from boto3.s3.transfer import TransferConfig
from botocore.exceptions import BotoCoreError, ClientError, ConnectTimeoutError, EndpointConnectionError

from cluster import REGIONS, Failed

MIB = 1 << 20
SHARED_PIECES = 8
WRITERS_PER_REGION = 2

# Objects of 5 MiB or more use multipart uploads.
MULTIPART = TransferConfig(multipart_threshold=5 * MIB, multipart_chunksize=5 * MIB, use_threads=False)

# Sentinel for an object that matches none of its expected states.
MISMATCH = object()


def random_content(rng, shared):
    """Returns `shared` common pieces plus a unique piece of 1 byte to 1 MiB (log-uniform)."""
    unique = (SHARED_PIECES + rng.getrandbits(64), int(MIB ** rng.random()))
    return (*((rng.randrange(SHARED_PIECES), MIB) for _ in range(shared)), unique)


@functools.lru_cache(maxsize=2 * SHARED_PIECES)
def piece(seed, size):
    return random.Random(seed).randbytes(size)


def bytes_of(content):
    return b"".join(piece(seed, size) for seed, size in content)


class Writer(threading.Thread):
    """A client that writes to one region, using keys that no other writer uses."""

    def __init__(self, name, nodes, bucket, stop):
        super().__init__(name=name, daemon=True)
        self.nodes, self.bucket, self.stop = nodes, bucket, stop
        self.rng = random.Random(name)
        # Possible contents for each key. None means that the object does not exist.
        self.possible = {}
        self.acknowledged = 0
        self.unexpected_errors = []

    def run(self):
        # Pause between writes to leave CPU time for the nodes.
        while not self.stop.wait(0.1):
            self.write()

    def write(self):
        rng = self.rng
        # A write with an unknown outcome may still be applied later, so do not reuse its key.
        settled = [key for key, contents in self.possible.items() if len(contents) == 1]
        is_new = not settled or rng.random() < 0.6
        key = f"{self.name}/{len(self.possible)}" if is_new else rng.choice(settled)
        before = self.possible.get(key, [None])
        after = None
        if before == [None] or rng.random() < 0.7:
            after = random_content(rng, shared=rng.choices((0, 1, 2, 5), (80, 12, 5, 3))[0])
        self.possible[key] = [*before, after]
        s3 = rng.choice(self.nodes).s3_once
        try:
            if after is None:
                s3.delete_object(Bucket=self.bucket, Key=key)
            else:
                s3.upload_fileobj(io.BytesIO(bytes_of(after)), self.bucket, key, Config=MULTIPART)
            self.possible[key] = [after]
            self.acknowledged += 1
        except (EndpointConnectionError, ConnectTimeoutError):
            # The request never reached a node.
            self.possible[key] = before
        except ClientError as error:
            if error.response["ResponseMetadata"]["HTTPStatusCode"] != 503:
                self.unexpected_errors.append(f"{key}: {error}")
        except BotoCoreError:
            pass  # The node was killed during the request.


@contextlib.contextmanager
def writing(cluster, bucket):
    """Runs writers in all regions until the context exits."""
    stop = threading.Event()
    writers = [
        Writer(f"{region}/{number}", cluster.nodes_of(region), bucket, stop)
        for region in REGIONS
        for number in range(WRITERS_PER_REGION)
    ]
    for writer in writers:
        writer.start()
    try:
        yield writers
    finally:
        stop.set()
        for writer in writers:
            writer.join()


def read_everywhere(cluster, bucket, possible):
    """Checks that all regions agree on a possible content for each key, and returns the
    contents."""
    for region in REGIONS:
        possible = {key: [content] for key, content in read_region(cluster.nodes_of(region), bucket, possible).items()}
    return {key: content for key, (content,) in possible.items()}


def read_region(nodes, bucket, possible):
    pages = nodes[0].s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
    listed = {entry["Key"] for page in pages for entry in page.get("Contents", [])}
    keys = sorted(listed | possible.keys())

    def find(number):
        key, body = keys[number], None
        if key in listed:
            body = nodes[number % len(nodes)].s3.get_object(Bucket=bucket, Key=key)["Body"].read()
        return next((content for content in possible.get(key, []) if body == (content and bytes_of(content))), MISMATCH)

    with ThreadPoolExecutor(8) as pool:
        found = dict(zip(keys, pool.map(find, range(len(keys)))))
    wrong = [f"{key} ({'content differs' if key in listed else 'missing'})" for key in keys if found[key] is MISMATCH]
    if wrong:
        raise Failed(f"{nodes[0].region}: {len(wrong)} of {len(keys)} objects in {bucket} do not match the writes: {', '.join(wrong[:5])}")
    return found
