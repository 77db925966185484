"""Nodes that are killed, regions that are cut off, and clients that all want the same."""

import base64
import hashlib
import itertools
import json
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from botocore.exceptions import ClientError

from cluster import GARBAGE_GRACE_MS, REGIONS, Failed, running, until
from load import bytes_of, make_content, read_everywhere, writing

CUT_KEYS = 30
LOCK_CLIENTS = 20


def kill_while_writing(cluster, kills):
    """Gives the writers, and the contents that all regions have in the end."""
    cluster.make_bucket("drill")
    with writing(cluster, "drill") as writers:
        for _ in range(kills):
            time.sleep(random.uniform(0.5, 3))
            node = random.choice(cluster.nodes)
            node.kill()
            time.sleep(random.uniform(0, 2))
            cluster.start_node(node)
            until(f"{node.name} serves again", node.serves)
        time.sleep(1)
    surprises = [surprise for writer in writers for surprise in writer.surprises]
    if surprises:
        raise Failed(f"{len(surprises)} answers are neither success nor 503: {'; '.join(surprises[:3])}")
    cluster.converge()
    possible = {key: contents for writer in writers for key, contents in writer.possible.items()}
    return writers, read_everywhere(cluster, "drill", possible)


def kills(options):
    with running(options) as cluster:
        writers, contents = kill_while_writing(cluster, options.kills)
        cluster.stop_and_verify()
        objects = [content for content in contents.values() if content]
        mib = sum(size for content in objects for _, size in content) >> 20
        acknowledged = sum(writer.acknowledged for writer in writers)
        unclear = sum(len(possible) > 1 for writer in writers for possible in writer.possible.values())
        return (
            f"{options.kills} nodes killed during {acknowledged} acknowledged writes; all regions have the {len(objects)} objects ({mib} MiB), "
            f"{unclear} writes without an answer are there or not; folders verified"
        )


def garbage(options):
    with running(options) as cluster:
        _, contents = kill_while_writing(cluster, options.kills)
        contents |= leave_garbage(cluster, contents)
        before, mib_before = cluster.stop_and_verify(), cluster.chunk_mib()
        cluster.start_nodes()
        # A node looks for garbage eight times in the grace time. It takes one look to find it, one for what a manifest has kept, and one is spare.
        seconds = GARBAGE_GRACE_MS * 11 // 8000
        print(f"waiting {seconds} s for the grace time", file=sys.stderr, flush=True)
        time.sleep(seconds)
        read_everywhere(cluster, "drill", {key: [content] for key, content in contents.items()})
        after = cluster.stop_and_verify()
        found, left = ([report["chunks_without_owner"] for report in reports] for reports in (before, after))
        if not all(found) or any(left):
            raise Failed(f"the nodes had {found} chunks without an owner, and have {left} after the grace time")
        kept = [report["chunks"] for report in after]
        if len(set(kept)) > 1:
            raise Failed(f"the nodes have the same objects, and {kept} chunks")
        return (
            f"{sum(found)} chunks had no owner after {options.kills} kills, and none is left; each node has the same {kept[0]} chunks, "
            f"and all objects are whole; files of chunks went from {mib_before} to {cluster.chunk_mib()} MiB"
        )


def leave_garbage(cluster, contents):
    """Deletes most objects, and aborts the uploads whose node was killed. Gives the contents that have changed."""
    for region in REGIONS:
        s3 = cluster.nodes_of(region)[0].s3
        for upload in s3.list_multipart_uploads(Bucket="drill").get("Uploads", []):
            s3.abort_multipart_upload(Bucket="drill", Key=upload["Key"], UploadId=upload["UploadId"])
    deleted = [key for number, key in enumerate(sorted(contents)) if number % 4]
    for key in deleted:
        cluster.nodes[0].s3.delete_object(Bucket="drill", Key=key)
    cluster.converge()
    return dict.fromkeys(deleted)


def etag(content):
    return hashlib.md5(bytes_of(content)).hexdigest()


def cut(options):
    with running(options, over_relay=True) as cluster:
        buckets = {"plain": False, "versioned": True}
        for bucket, versions in buckets.items():
            cluster.make_bucket(bucket, versions)
        links = list(itertools.combinations(REGIONS, 2))
        for link in links:
            cluster.run("wan", "cut", *link, "--control", cluster.control)
        written = {bucket: write_in_each_region(cluster, bucket) for bucket in buckets}
        for region, bucket in itertools.product(REGIONS, buckets):
            listed = len(cluster.nodes_of(region)[0].s3.list_objects_v2(Bucket=bucket)["Contents"])
            if listed != 2 * CUT_KEYS:
                raise Failed(f"{region} has {listed} objects of {bucket} instead of its own {2 * CUT_KEYS} while it is cut off")
        for link in links:
            cluster.run("wan", "heal", *link, "--control", cluster.control)
        for node in cluster.nodes:
            until(f"{node.name} is linked again", node.is_linked)
        cluster.converge()
        shown = {bucket: read_everywhere(cluster, bucket, written[bucket]) for bucket in buckets}
        for region in REGIONS:
            losers_are_in_ledger(cluster, region, written["plain"], shown["plain"])
            versions_are_there(cluster, region, written["versioned"])
        return f"{CUT_KEYS} keys of three regions at once and {3 * CUT_KEYS} others, in two buckets: equal, readable, nothing lost"


def write_in_each_region(cluster, bucket):
    """Each region writes to keys that all have, and to some of its own. Gives the contents by key."""
    chance = random.Random(bucket)
    written, writes = {}, []
    for region, number in itertools.product(REGIONS, range(CUT_KEYS)):
        for key in (f"same/{number}", f"{region}/{number}"):
            content = make_content(chance, shared=chance.choice((0, 0, 1)))
            written.setdefault(key, []).append(content)
            writes.append((chance.choice(cluster.nodes_of(region)), key, content))

    def write(node, key, content):
        node.s3.put_object(Bucket=bucket, Key=key, Body=bytes_of(content))

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(write, *zip(*writes)))
    return written


def losers_are_in_ledger(cluster, region, written, shown):
    url = cluster.nodes_of(region)[0].url
    ledger = {}
    for line in cluster.run("conflicts", "--json", "--namespace", "plain", "--endpoint", url).splitlines():
        entry = json.loads(line)
        ledger[entry["key"]] = ledger.get(entry["key"], b"") + base64.b64decode(entry["value_base64"] or "")
    losers = [(key, content) for key, contents in written.items() for content in contents if content != shown[key]]
    # An entry has the record of the version that lost, and that has its entity tag as text.
    missing = [key for key, content in losers if etag(content).encode() not in ledger.get(key, b"")]
    if missing:
        raise Failed(f"the ledger of {region} lacks {len(missing)} of {len(losers)} versions that lost: {', '.join(missing[:5])}")


def versions_are_there(cluster, region, written):
    s3 = cluster.nodes_of(region)[0].s3
    found = {}
    for page in s3.get_paginator("list_object_versions").paginate(Bucket="versioned"):
        for version in page.get("Versions", []):
            key = version["Key"]
            body = s3.get_object(Bucket="versioned", Key=key, VersionId=version["VersionId"])["Body"].read()
            found.setdefault(key, set()).add(hashlib.md5(body).hexdigest())
    wrong = [key for key in written.keys() | found.keys() if found.get(key) != set(map(etag, written.get(key, [])))]
    if wrong:
        raise Failed(f"{region} has not the versions that were written of {len(wrong)} objects: {', '.join(sorted(wrong)[:5])}")


def locks(options):
    with running(options) as cluster:
        cluster.make_bucket("locks")
        nodes = [cluster.nodes[number % len(cluster.nodes)] for number in range(LOCK_CLIENTS)]

        def take(lock, number):
            """Whether this client has got the lock; none if it does not know."""
            try:
                nodes[number].s3_once.put_object(Bucket="locks", Key=str(lock), Body=str(number), IfNoneMatch="*")
                return True
            except ClientError as error:
                status = error.response["ResponseMetadata"]["HTTPStatusCode"]
                if status not in (409, 412, 503):
                    raise
                return None if status == 503 else False

        def owner(lock, region):
            node = random.choice(cluster.nodes_of(region))
            return int(node.s3.get_object(Bucket="locks", Key=str(lock))["Body"].read())

        unclear = 0
        with ThreadPoolExecutor(LOCK_CLIENTS) as pool:
            numbers = range(LOCK_CLIENTS)
            taken = [list(pool.map(take, [lock] * LOCK_CLIENTS, numbers)) for lock in range(options.rounds)]
            cluster.converge()
            for region in REGIONS:
                owners = pool.map(owner, range(options.rounds), itertools.repeat(region))
                for lock, (results, one) in enumerate(zip(taken, owners)):
                    winners = [number for number in numbers if results[number]]
                    unknown = [number for number in numbers if results[number] is None]
                    if len(winners) > 1 or one not in (winners or unknown):
                        raise Failed(f"lock {lock}: clients {winners} were told that they have it; in {region} client {one} has it")
                    unclear += region == REGIONS[0] and not winners
        told = f"; {unclear} winners got 503" if unclear else ""
        return f"{options.rounds} times one of {LOCK_CLIENTS} clients has won, the same in all regions{told}"
