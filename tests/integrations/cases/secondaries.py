"""Writes through a secondary region before, during and after the loss of its only primary."""

import io
import json
import os

from cluster import REGIONS, Failed, until
from harness import MIB, case, check, cli, cli_json, note, request

COUNTER = "/v1/data/shop/counters/sold"


def increment(node, key):
    """Returns the region that executed the increment."""
    with request(node, "POST", COUNTER, {"add": 1}, {"Idempotency-Key": key}) as response:
        return response.headers["Atoll-Version"].partition("-")[2]


def check_increment(node, key, executor, total):
    region = until(f"increment {key} succeeds", lambda: increment(node, key))
    check(region == executor.region, f"increment {key} ran in {region}")
    with request(node, "GET", COUNTER) as response:
        found = response.headers["Atoll-Region"], json.load(response)["value"]
    check(found == (node.region, total), f"the read after increment {key} returned {found}")


def check_rejected(node, key, text):
    try:
        increment(node, key)
    except OSError as error:
        return text in str(error)
    raise Failed(f"increment {key} was accepted without its primary")


def upload(node, prefix):
    """Writes a single-part and a multipart object, and returns their contents by key."""
    single, parts = os.urandom(6 * MIB), os.urandom(12 * MIB)
    node.s3.put_object(Bucket="media", Key=f"{prefix}/single", Body=single)
    node.s3.upload_fileobj(io.BytesIO(parts), "media", f"{prefix}/parts")
    return {f"{prefix}/single": single, f"{prefix}/parts": parts}


def check_objects(node, objects, writer):
    for key, body in objects.items():
        found = node.s3.get_object(Bucket="media", Key=key)
        check(found["Body"].read() == body, f"{key} differs in {node.region}")
        check(writer.region in found["VersionId"], f"{key} has version {found['VersionId']}")


@case
def secondaries(sandbox):
    cluster = sandbox.cluster("secondaries", regions=REGIONS[:2], partitions=4)
    primary, secondary = cluster.nodes
    note(cli(primary, "region", "demote", secondary.region, "--takeover-after-ms", 5000))
    check("last primary" in cli(primary, "region", "demote", primary.region, fails=True), "wrong error")
    secondary.s3.create_bucket(Bucket="media")
    secondary.s3.put_bucket_versioning(Bucket="media", VersioningConfiguration={"Status": "Enabled"})
    check_increment(secondary, "a", primary, 1)
    forwarded = upload(secondary, "forwarded")
    check_objects(primary, forwarded, primary)

    note("automatic takeover")
    primary.kill()
    check_objects(secondary, forwarded, primary)
    until("the secondary takes over", lambda: cli_json(secondary, "region", "list")["taken_over"])
    check("taken over" in str(secondary.get("/health/region")), "the health probe omits the takeover")
    check_increment(secondary, "b", secondary, 2)
    check_increment(secondary, "a", primary, 2)
    local = upload(secondary, "local")

    note("handback")
    cluster.start_node(primary)
    until("the secondary hands back", lambda: not secondary.get("/v1/cluster/regions")["taken_over"])
    check_objects(primary, local, secondary)
    check_increment(secondary, "a", primary, 2)
    check_increment(secondary, "b", secondary, 2)
    check_increment(secondary, "c", primary, 3)
    cluster.converge()

    note("manual takeover")
    cli(secondary, "region", "demote", secondary.region)
    primary.kill()
    until("writes are rejected", lambda: check_rejected(secondary, "d", "atoll region promote"))
    output = cli(secondary, "region", "promote", secondary.region, fails=True)
    check("--force" in output, output)
    cli(secondary, "region", "promote", secondary.region, "--force")
    check_increment(secondary, "e", secondary, 4)
    cli(secondary, "region", "evict", primary.region, "--force", "--yes")
    secondary.s3.put_object(Bucket="media", Key="lock", Body=b"", IfNoneMatch="*")
    return "forwarding, automatic takeover, handback and forced promotion"
