"""Compares object search with a filtered S3 listing in each of three regions."""

import shutil
from functools import partial
from urllib.parse import quote, urlencode

from cluster import REGIONS, until
from harness import case, check, check_equal, note, request

BUCKET = "photos"
KEYS = [f"{'ab'[number % 2]}/{number:02} é+" for number in range(48)]
# Each prefix and query, with the equivalent filter.
SEARCHES = {
    ("", "modified>=2020-01-01"): lambda found: True,
    ("", "tag.env=prod"): lambda found: found["tags"].get("env") == "prod",
    ("a/", "tag.env^=prod"): lambda found: found["tags"].get("env", "").startswith("prod"),
    ("", 'meta.owner="Ann Lee"'): lambda found: found["metadata"]["owner"] == "Ann Lee",
    ("b/", "size>=10 size<40"): lambda found: 10 <= found["size"] < 40,
    ("", "type^=image/ size>20"): lambda found: found["content_type"] == "image/png" and found["size"] > 20,
}


def put(node, key, seed):
    node.s3.put_object(
        Bucket=BUCKET,
        Key=key,
        Body=b"x" * seed,
        ContentType=["image/png", "text/plain"][seed // 2 % 2],
        Metadata={"owner": ["Ann Lee", "Ann"][seed // 5 % 2]},
        Tagging=["env=prod", "env=production", "env=test"][seed % 3],
    )


def modify(node, keys):
    """Overwrites, deletes, retags and untags a quarter of `keys` each."""
    for seed, key in enumerate(keys[::4], 30):
        put(node, key, seed)
    for key in keys[1::4]:
        node.s3.delete_object(Bucket=BUCKET, Key=key)
    for key in keys[2::4]:
        tagging = {"TagSet": [{"Key": "env", "Value": "prod"}]}
        node.s3.put_object_tagging(Bucket=BUCKET, Key=key, Tagging=tagging)
    for key in keys[3::4]:
        node.s3.delete_object_tagging(Bucket=BUCKET, Key=key)


def listing(node):
    """Yields each key with the attributes that the S3 API reports."""
    for listed in node.s3.list_objects_v2(Bucket=BUCKET)["Contents"]:
        head = node.s3.head_object(Bucket=BUCKET, Key=listed["Key"])
        tags = node.s3.get_object_tagging(Bucket=BUCKET, Key=listed["Key"])["TagSet"]
        yield {
            "key": listed["Key"],
            "size": listed["Size"],
            "content_type": head["ContentType"],
            "last_modified": head["LastModified"].strftime("%Y-%m-%dT%H:%M:%S.000Z"),
            "tags": {tag["Key"]: tag["Value"] for tag in tags},
            "metadata": head["Metadata"],
        }


def page(node, **query):
    return node.get(f"/v1/data/{BUCKET}/search?{urlencode(query, quote_via=quote)}")


def results(node, prefix, query):
    after = ""
    while after is not None:
        found = page(node, q=query, prefix=prefix, after=after, limit=7)
        check(found["indexed"], f"{node.name} did not use its index for {query}")
        yield from found["objects"]
        after = found["next"]


def compare(cluster, stage, count):
    note(f"comparing after {stage}")
    cluster.converge()
    for node in cluster.nodes:
        # Until a resync completes, the node rejects searches.
        until(f"{node.name} is healthy", partial(node.get, "/health/region"))
        until(f"{node.name} has built its index", lambda node=node: page(node, limit=1)["indexed"])
        objects = list(listing(node))
        check(len(objects) == count, f"{node.name} lists {len(objects)} objects, expected {count}")
        for (prefix, query), matches in SEARCHES.items():
            expected = [found for found in objects if found["key"].startswith(prefix) and matches(found)]
            check(expected, f"no object matches {query}")
            found = dict(enumerate(results(node, prefix, query)))
            check_equal(f"{query} on {node.name} after {stage}", found, dict(enumerate(expected)))


@case
def search(sandbox):
    cluster = sandbox.cluster("search", regions=REGIONS, partitions=8)
    east, west, south = cluster.nodes
    cluster.create_bucket(BUCKET)
    for seed, key in enumerate(KEYS):
        put(cluster.nodes[seed % 3], key, seed)
    request(east, "PUT", f"/v1/data/{BUCKET}", {"search_index": True}).close()
    compare(cluster, "the initial build", 48)

    for number, node in enumerate(cluster.nodes):
        modify(node, KEYS[number:24:3])
    compare(cluster, "overwrites, deletes and tag changes", 42)

    south.kill()
    shutil.rmtree(south.data)
    modify(west, KEYS[24:36])
    cluster.start_node(south)
    until(f"{south.name} is connected", south.is_connected)
    compare(cluster, "a resync", 39)

    modify(south, KEYS[36:])
    compare(cluster, "writes in the resynced region", 36)
    cluster.stop_and_verify()
    return f"{len(SEARCHES)} searches matched the listing in every region, before and after a resync"
