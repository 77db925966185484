"""Drills for node crashes, network partitions and contended conditional writes."""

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
from load import bytes_of, random_content, read_everywhere, writing

CUT_KEYS = 30
LOCK_CLIENTS = 20


def kill_while_writing(cluster, kills):
    """Kills random nodes under load. Returns the writers and the converged contents by key."""
    cluster.create_bucket("drill")
    with writing(cluster, "drill") as writers:
        for _ in range(kills):
            time.sleep(random.uniform(0.5, 3))
            node = random.choice(cluster.nodes)
            node.kill()
            time.sleep(random.uniform(0, 2))
            cluster.start_node(node)
            until(f"{node.name} is ready again", node.is_ready)
        time.sleep(1)
    unexpected_errors = [error for writer in writers for error in writer.unexpected_errors]
    if unexpected_errors:
        raise Failed(f"{len(unexpected_errors)} requests failed with a status other than 503: {'; '.join(unexpected_errors[:3])}")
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
        indeterminate = sum(len(possible) > 1 for writer in writers for possible in writer.possible.values())
        return (
            f"{options.kills} nodes killed during {acknowledged} acknowledged writes; all regions have the {len(objects)} objects ({mib} MiB), "
            f"{indeterminate} writes had an unknown outcome; data directories verified"
        )


def garbage(options):
    with running(options) as cluster:
        _, contents = kill_while_writing(cluster, options.kills)
        contents |= leave_garbage(cluster, contents)
        before, mib_before = cluster.stop_and_verify(), cluster.chunk_mib()
        # Shortens the quarantine of interrupted uploads to the grace period.
        cluster.objects += ", lifecycle_day_ms = 60000"
        cluster.write_config()
        cluster.start_nodes()
        # Garbage collection runs eight times per grace period. Allow three extra passes: one to
        # find the garbage, one for chunks referenced by a collected manifest, and one as a margin.
        seconds = GARBAGE_GRACE_MS * 11 // 8000
        print(f"waiting {seconds} s for the grace period", file=sys.stderr, flush=True)
        time.sleep(seconds)
        read_everywhere(cluster, "drill", {key: [content] for key, content in contents.items()})
        after = cluster.stop_and_verify()
        found, remaining = ([report["chunks_without_owner"] for report in reports] for reports in (before, after))
        if not all(found) or any(remaining):
            raise Failed(f"unreferenced chunks per node: {found} before the grace period and {remaining} after")
        chunk_counts = [report["chunks"] for report in after]
        if len(set(chunk_counts)) > 1:
            raise Failed(f"the nodes have the same objects but different chunk counts: {chunk_counts}")
        return (
            f"all {sum(found)} unreferenced chunks were collected after {options.kills} kills; each node has {chunk_counts[0]} chunks, "
            f"and all objects are intact; chunk files went from {mib_before} to {cluster.chunk_mib()} MiB"
        )


def leave_garbage(cluster, contents):
    """Deletes most objects and aborts interrupted uploads. Returns the changed contents by key."""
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
            cluster.create_bucket(bucket, versions)
        links = list(itertools.combinations(REGIONS, 2))
        for link in links:
            cluster.run("wan", "cut", *link, "--control", cluster.control)
        written = {bucket: write_in_each_region(cluster, bucket) for bucket in buckets}
        for region, bucket in itertools.product(REGIONS, buckets):
            listed = len(cluster.nodes_of(region)[0].s3.list_objects_v2(Bucket=bucket)["Contents"])
            if listed != 2 * CUT_KEYS:
                raise Failed(f"{region} has {listed} objects in {bucket} during the partition, expected its {2 * CUT_KEYS} local objects")
        for link in links:
            cluster.run("wan", "heal", *link, "--control", cluster.control)
        for node in cluster.nodes:
            until(f"{node.name} has reconnected", node.is_connected)
        cluster.converge()
        visible = {bucket: read_everywhere(cluster, bucket, written[bucket]) for bucket in buckets}
        for region in REGIONS:
            check_conflict_log(cluster, region, written["plain"], visible["plain"])
            check_versions(cluster, region, written["versioned"])
        return f"{CUT_KEYS} conflicting and {3 * CUT_KEYS} distinct keys in each of two buckets converged without data loss"


def write_in_each_region(cluster, bucket):
    """Writes shared and region-specific keys in each region. Returns the contents by key."""
    rng = random.Random(bucket)
    written, writes = {}, []
    for region, number in itertools.product(REGIONS, range(CUT_KEYS)):
        for key in (f"same/{number}", f"{region}/{number}"):
            content = random_content(rng, shared=rng.choice((0, 0, 1)))
            written.setdefault(key, []).append(content)
            writes.append((rng.choice(cluster.nodes_of(region)), key, content))

    def write(node, key, content):
        node.s3.put_object(Bucket=bucket, Key=key, Body=bytes_of(content))

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(write, *zip(*writes)))
    return written


def check_conflict_log(cluster, region, written, visible):
    url = cluster.nodes_of(region)[0].url
    conflict_log = {}
    for line in cluster.run("conflicts", "--json", "--namespace", "plain", "--endpoint", url).splitlines():
        entry = json.loads(line)
        conflict_log[entry["key"]] = conflict_log.get(entry["key"], b"") + base64.b64decode(entry["value_base64"] or "")
    losing_versions = [(key, content) for key, contents in written.items() for content in contents if content != visible[key]]
    # Each entry contains the losing version's record, which includes its ETag as text.
    missing = [key for key, content in losing_versions if etag(content).encode() not in conflict_log.get(key, b"")]
    if missing:
        raise Failed(f"the conflict log in {region} is missing {len(missing)} of {len(losing_versions)} losing versions: {', '.join(missing[:5])}")


def check_versions(cluster, region, written):
    s3 = cluster.nodes_of(region)[0].s3
    found = {}
    for page in s3.get_paginator("list_object_versions").paginate(Bucket="versioned"):
        for version in page.get("Versions", []):
            key = version["Key"]
            body = s3.get_object(Bucket="versioned", Key=key, VersionId=version["VersionId"])["Body"].read()
            found.setdefault(key, set()).add(hashlib.md5(body).hexdigest())
    wrong = [key for key in written.keys() | found.keys() if found.get(key) != set(map(etag, written.get(key, [])))]
    if wrong:
        raise Failed(f"{region} has missing or unexpected versions of {len(wrong)} objects: {', '.join(sorted(wrong)[:5])}")


def locks(options):
    with running(options) as cluster:
        cluster.create_bucket("locks")
        nodes = [cluster.nodes[number % len(cluster.nodes)] for number in range(LOCK_CLIENTS)]

        def try_acquire(lock, number):
            """Returns whether the client acquired the lock, or None if the outcome is unknown."""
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

        indeterminate = 0
        with ThreadPoolExecutor(LOCK_CLIENTS) as pool:
            numbers = range(LOCK_CLIENTS)
            taken = [list(pool.map(try_acquire, [lock] * LOCK_CLIENTS, numbers)) for lock in range(options.rounds)]
            cluster.converge()
            for region in REGIONS:
                owners = pool.map(owner, range(options.rounds), itertools.repeat(region))
                for lock, (results, holder) in enumerate(zip(taken, owners)):
                    winners = [number for number in numbers if results[number]]
                    unknown = [number for number in numbers if results[number] is None]
                    if len(winners) > 1 or holder not in (winners or unknown):
                        raise Failed(f"lock {lock}: clients {winners} acquired it, but the holder in {region} is client {holder}")
                    indeterminate += region == REGIONS[0] and not winners
        note = f"; {indeterminate} winners got 503" if indeterminate else ""
        return f"exactly one of {LOCK_CLIENTS} clients won each of {options.rounds} rounds, and all regions agree{note}"
