"""S3 server access logs in a three-node region and a single-node region."""

import os
import re
import signal
import urllib.request
import uuid
from unittest import mock

import forensics
import httpx
from cluster import client, until
from harness import case, check, check_equal, cli, cli_json, note
from cases.placement import check_s3_error

FIELDS = """owner bucket time address requester id operation key uri status code sent size total turnaround
referer agent version node signature cipher auth host tls access_point acl""".split()
TIME = r"\d{4}(-\d\d){5}-[0-9A-F]{16}"


def records(s3, bucket, prefix=""):
    """Returns the parsed records of all log objects under a prefix."""
    found = []
    for entry in s3.list_objects_v2(Bucket=bucket, Prefix=prefix).get("Contents", []):
        # DataBiosphere/azul#5582: a request must not put non-ASCII bytes in a log.
        for line in s3.get_object(Bucket=bucket, Key=entry["Key"])["Body"].read().decode("ascii").splitlines():
            fields = re.findall(r'\[[^]]*]|"[^"]*"|\S+', line)
            check(len(fields) == len(FIELDS), f"malformed record: {line}")
            found.append({"object": entry["Key"], "line": line, **dict(zip(FIELDS, fields))})
    return found


def wait_for(s3, bucket, prefix="", **expected):
    """Returns the only record that has the expected fields."""
    found = until(f"{expected} is logged", lambda: [r for r in records(s3, bucket, prefix) if expected.items() <= r.items()], 60)
    check(len(found) == 1, f"duplicate records: {found}")
    return found[0]


def dropped(node, reason):
    with urllib.request.urlopen(f"{node.url}/metrics") as response:
        pattern = rf'^atoll_access_log_dropped_records_total{{.*reason="{reason}".*}} (\d+)'
        return sum(map(int, re.findall(pattern, response.read().decode(), re.MULTILINE)))


def enable(nodes, source, target, *options):
    cli(nodes[0], "bucket", "logging", source, "--target", target, "--grant", *options)
    for node in nodes:
        until(f"{node.name} logs {source}", lambda: cli_json(node, "bucket", "logging", source)["logging"])
        until(f"{node.name} has the grant", lambda: f":{source}" in node.s3.get_bucket_policy(Bucket=target)["Policy"])


def validation(node):
    def put(**fields):
        node.s3.put_bucket_logging(Bucket="photos", BucketLoggingStatus={"LoggingEnabled": {"TargetPrefix": "", **fields}})

    check_s3_error("InvalidTargetBucketForLogging", put, TargetBucket="missing")
    # runs-on/runs-on#241: a target without a grant must not be accepted and then stay empty.
    check_s3_error("AccessDenied", put, TargetBucket="logs")
    check_s3_error("MalformedXML", put, TargetBucket="logs", TargetObjectKeyFormat={"PartitionedPrefix": {"PartitionDateSource": "x"}})
    cli(node, "bucket", "logging", "absent", "--target", "logs", "--grant", fails=True)
    check_s3_error("NoSuchBucketPolicy", node.s3.get_bucket_policy, Bucket="logs")
    check("LoggingEnabled" not in node.s3.get_bucket_logging(Bucket="photos"), "a rejected configuration was stored")


def every_node(nodes):
    """Each request is logged once, by the node that received it, and is readable in the other region."""
    sent = {}
    for node in nodes:
        for number in range(60):
            response = node.s3_once.head_bucket(Bucket="photos")
            sent[response["ResponseMetadata"]["RequestId"]] = [node.name]
    for reader in (nodes[0], nodes[-1]):
        until("all records arrive", lambda: sent.keys() <= {record["id"] for record in records(reader.s3, "logs")})
    found = records(nodes[-1].s3, "logs")
    check_equal("records", {id: [r["node"] for r in found if r["id"] == id] for id in sent}, sent)
    check(all(re.fullmatch(f"photos/{TIME}", record["object"]) for record in found), "unexpected key format")
    versions = nodes[-1].s3.list_object_versions(Bucket="logs")["Versions"]
    check(all(version["VersionId"] != "null" for version in versions), "deliveries ignore versioning")


def fields(node, key_id):
    s3 = node.s3
    s3.put_object(Bucket="photos", Key="a b\né", Body=b"0123456789")
    s3.get_object(Bucket="photos", Key="a b\né", Range="bytes=0-3")["Body"].read()
    s3.copy_object(Bucket="photos", Key="copy", CopySource={"Bucket": "photos", "Key": "a b\né"})
    s3.delete_objects(Bucket="photos", Delete={"Objects": [{"Key": "copy"}]})
    # cocoonlife/s3-log-parse#1: quotes in client-controlled fields must not forge other fields.
    url = s3.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "missing"})
    httpx.get(url, headers={"User-Agent": 'a" 200 "é\\'.encode(), "Referer": url})
    httpx.get(url.replace("/missing", "/forged") + "&x-amz-server-side-encryption-customer-key=SECRET")
    key = "a%20b%0A%C3%A9"
    wait_for(s3, "logs", operation="REST.PUT.OBJECT", key=key, size="10", requester=key_id, auth="AuthHeader", address="127.0.0.1")
    wait_for(s3, "logs", operation="REST.GET.OBJECT", key=key, status="206", sent="4", size="10")
    wait_for(s3, "logs", operation="REST.COPY.OBJECT_GET", key=key)
    wait_for(s3, "logs", operation="REST.COPY.OBJECT", key="copy")
    wait_for(s3, "logs", operation="BATCH.DELETE.OBJECT", key="copy", status="204")
    note(wait_for(s3, "logs", key="missing", code="NoSuchKey", auth="QueryString", agent='"a%22 200 %22%C3%A9%5C"')["line"])
    wait_for(s3, "logs", key="forged", status="403", requester="-")
    text = "".join(record["line"] for record in records(s3, "logs"))
    check("SECRET" not in text and url.split("X-Amz-Signature=")[1] not in text, "a secret was logged")


def own_target(cluster):
    """duo-labs/cloudmapper#419: a bucket that logs to itself must not log its deliveries."""
    node = cluster.nodes[-1]
    cluster.create_bucket("loop")
    # Deliveries are forwarded to the home region.
    cli(node, "namespace", "put", "loop", "--default-consistency", "strong")
    enable([node], "loop", "loop", "--partition-by", "event-time")
    for key in ("first", "second"):
        node.s3.put_object(Bucket="loop", Key=f"~{key}", Body=b"")
        record = wait_for(node.s3, "loop", operation="REST.PUT.OBJECT", key=f"~{key}")
    check(re.fullmatch(rf"\w+/us-east-1/loop/\d{{4}}/\d\d/\d\d/{TIME}", record["object"]), record["object"])
    writes = [record["key"] for record in records(node.s3, "loop") if record["operation"] == "REST.PUT.OBJECT"]
    check(sorted(writes) == ["~first", "~second"], f"deliveries were logged: {writes}")
    cli(node, "bucket", "logging", "loop", "--disable")


def lost_target(cluster, other_key):
    node = cluster.nodes[0]
    for name in ("music", "full"):
        cluster.create_bucket(name)
    cli(node, "namespace", "put", "full", "--quota-bytes", 1)
    enable([node], "music", "full")
    until("records exceed the quota", lambda: node.s3.head_bucket(Bucket="music") and dropped(node, "quota"))
    policy = node.s3.get_bucket_policy(Bucket="full")["Policy"]

    def delete():
        for entry in node.s3.list_objects_v2(Bucket="full").get("Contents", []):
            node.s3.delete_object(Bucket="full", Key=entry["Key"])
        return node.s3.delete_bucket(Bucket="full")

    until("the target is deleted", delete)
    other = client(node.s3_url, 10, other_key)
    until("another owner has the name", lambda: other.create_bucket(Bucket="full"))
    other.put_bucket_policy(Bucket="full", Policy=policy)
    cli(node, "namespace", "put", "full", "--quota-bytes", 1 << 30)
    for _ in range(2):
        before = dropped(node, "rejected")
        until("records are rejected", lambda: node.s3.head_bucket(Bucket="music") and dropped(node, "rejected") > before)
    check(not records(other, "full"), "another owner received the logs")


def residency(outsider, member):
    """Returns the key of an object in a placed bucket."""
    marker = f"key{uuid.uuid4().hex}"
    cli(outsider, "placement", "create", "eu", member.region, "--partitions", 2)
    for name in ("scans", "scan-logs"):
        until(f"{name} exists", lambda: member.s3.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": "eu"}))
    check("CrossLocation" in cli(outsider, "bucket", "logging", "scans", "--target", "logs", fails=True), "a global target was accepted")
    enable([outsider], "scans", "scan-logs")
    outsider.s3.copy_object(Bucket="scans", Key=marker, CopySource={"Bucket": "photos", "Key": "a b\né"})
    record = wait_for(member.s3, "scan-logs", key=marker, node=member.name)
    wait_for(outsider.s3, "logs", id=record["id"], operation="REST.COPY.OBJECT_GET")
    return marker


def crash(cluster, node, source, target):
    """Kills a node that has an undelivered record."""
    request = node.s3.head_bucket(Bucket=source)["ResponseMetadata"]["RequestId"]
    # A response does not wait for its record to be written.
    until("the record is written", lambda: any(request.encode() in path.read_bytes() for path in node.data.glob("**/db/*.log")))
    node.process.kill()
    node.process.wait(60)
    cluster.start_node(node)
    wait_for(cluster.nodes[0].s3, target, id=request)


@case
def access_logs(sandbox):
    def prepare(cluster):
        del cluster.nodes[4:]
        cluster.objects += ", access_log_interval_ms = 1000, access_log_bytes = 20_000"
        cluster.certificates.mkdir(mode=0o700)
        cluster.run("key", "init", "--dir", cluster.certificates)

    cluster = sandbox.cluster("access-logs", '\n[auth]\nanonymous = "admin"\n', ("us-east", "eu-west"), 3, 4, prepare=prepare)
    nodes = cluster.nodes
    create = ("--role", "admin", "--auth-key", cluster.certificates / "auth.key")
    key, other_key = (re.search(r"\w+\.[\w-]{30,}", cli(nodes[0], "key", "create", name, *create))[0] for name in ("ada", "bob"))
    sandbox.enter_context(mock.patch.dict(os.environ, ATOLL_KEY=key))
    for node in nodes:
        node.s3, node.s3_once = client(node.s3_url, 10, key), client(node.s3_url, 1, key)
        until(f"{node.name} has the key", node.s3.list_buckets)
    cluster.create_bucket("photos")
    cluster.create_bucket("logs", versions=True)
    validation(nodes[1])
    enable(nodes, "photos", "logs", "--prefix", "photos/")
    every_node(nodes)
    fields(nodes[1], key.split(".")[0])
    note("targets that loop, are full or change their owner")
    own_target(cluster)
    lost_target(cluster, other_key)
    note("placement")
    marker = residency(nodes[0], nodes[-1])

    note("graceful shutdown")
    cluster.objects = cluster.objects.replace("interval_ms = 1000", "interval_ms = 3_600_000")
    cluster.write_config()
    for node in nodes[2:]:
        for is_buffering in (False, True):
            if is_buffering:
                node.s3.put_object(Bucket="photos", Key=node.name, Body=b"")
            node.process.send_signal(signal.SIGTERM)
            node.process.wait(60)
            cluster.start_node(node)
            until(f"{node.name} is connected", node.is_connected)
        wait_for(nodes[0].s3, "logs", key=node.name, status="200")
    note("crashes")
    crash(cluster, nodes[2], "photos", "logs")
    crash(cluster, nodes[-1], "scans", "scan-logs")
    cluster.kill_all()
    hits = forensics.search([path for node in nodes[:3] for path in (node.data, node.log)], [marker, "COPY.OBJECT_GET"])
    check(hits["COPY.OBJECT_GET"] and not hits[marker], f"unexpected files outside the placement: {hits}")
    return "every request was logged once; no secret or placed key was disclosed"
