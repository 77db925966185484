"""Migrates a MinIO server while an application uses it. See docs/guides/migration.md."""

import datetime
import gzip
import io
import json
import os
import random
import statistics
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from boto3.s3.transfer import TransferConfig
from cluster import TIMEOUT_SECONDS, until
from harness import MIB, case, check, check_equal, note
from minio_source import ROOT, Gate, Minio, atoll, connect, destination, inventory, outcome, parallel, settings
from servers import reserve_port

APPLICATION = ("shop.app", "old/secret+1.x")
LIVE_BUCKETS = ("cache", "journal")
STATIC_BUCKETS = ("photos", "vault", "suspended", "sealed", "keyed", "empty")
ODD_KEYS = ("a b+c%2F.txt", "é/日本語 ?#&=<>\"'", " padded ", "line\nbreak", "directory/", "directory/file", "directory-1")


def upload_in_parts(s3, bucket, key):
    config = TransferConfig(multipart_threshold=MIB, multipart_chunksize=5 * MIB + 1)
    s3.upload_fileobj(io.BytesIO(os.urandom(11 * MIB)), bucket, key, Config=config)


def populate(minio, history):
    s3 = minio.s3
    for line in (
        "mb old/cache old/suspended old/sealed old/keyed old/empty",
        "mb --with-versioning old/journal old/photos",
        "mb --with-lock old/vault",
        "encrypt set sse-s3 old/sealed",
        "encrypt set sse-kms main old/keyed",
        "anonymous set download old/photos/directory",
        "tag set old/photos team=web",
        "ilm rule add old/photos --prefix tmp/ --expire-days 30 --noncurrent-expire-days 5",
        f"admin user add old {' '.join(APPLICATION)}",
        f"admin policy attach old readwrite --user {APPLICATION[0]}",
    ):
        minio.mc(*line.split())

    def put(bucket, key, **options):
        return s3.put_object(Bucket=bucket, Key=key, **{"Body": b"" if key.endswith("/") else os.urandom(100), **options})

    for key in ODD_KEYS:
        put("photos", key, Tagging="year=2020&place=a%20b&blank=", Metadata={"camera": "x 100"})
        s3.delete_object(Bucket="photos", Key=key)
        put("photos", key, ContentType="image/png", CacheControl="max-age=60", ContentDisposition="inline", ContentLanguage="de")
    s3.delete_object(Bucket="photos", Key=ODD_KEYS[0])
    # Clients have decompressed such objects in transit: rclone/rclone#2658.
    put("photos", "page.html", Body=gzip.compress(b"text" * 1000), ContentEncoding="gzip", Expires=datetime.datetime(2040, 1, 1))
    # A page of the listing ends within a key that needs encoding: aws/aws-cli#2115.
    for number in range(history):
        put("photos", f"history/image L+:{number % 7}")
    for bucket in ("photos", "sealed", "keyed"):
        put(bucket, "small")
        upload_in_parts(s3, bucket, "video")

    until_date = datetime.datetime.now(datetime.timezone.utc).replace(microsecond=0) + datetime.timedelta(2)
    put("vault", "unlocked")
    put("vault", "held", ObjectLockLegalHoldStatus="ON")
    for mode in ("GOVERNANCE", "COMPLIANCE"):
        put("vault", "contract", ObjectLockMode=mode, ObjectLockRetainUntilDate=until_date)
    minio.mc("retention", "set", "--default", "governance", "1d", "old/vault")
    put("vault", "default")
    s3.delete_object(Bucket="vault", Key="default")

    put("suspended", "old-null")
    minio.mc("version", "enable", "old/suspended")
    put("suspended", "old-null")
    put("suspended", "new-null")
    minio.mc("version", "suspend", "old/suspended")
    put("suspended", "new-null")
    for bucket in (*LIVE_BUCKETS, "photos"):
        put(bucket, "a-first")
        put(bucket, "gate")


class Application:
    """Writes, deletes, reads and lists objects, and checks every response against a model."""

    def __init__(self, sandbox, url):
        self.switch(url)
        self.requests, self.stopped = 0, threading.Event()
        # The values of each object, oldest first. None is a deletion.
        self.history = {(bucket, f"orders/{number:02}"): [] for bucket in LIVE_BUCKETS for number in range(60)}
        for bucket, key in self.history:
            self.write(bucket, key)
        self.task = sandbox.enter_context(ThreadPoolExecutor(1)).submit(self.run)
        sandbox.callback(self.stopped.set)

    def switch(self, url):
        self.s3 = connect(url, APPLICATION, attempts=10)

    def write(self, bucket, key):
        value = os.urandom(8).hex().encode()
        self.s3.put_object(Bucket=bucket, Key=key, Body=value)
        self.history[bucket, key].append(value)

    def delete(self, bucket, key):
        if self.history[bucket, key][-1]:
            self.s3.delete_object(Bucket=bucket, Key=key)
            self.history[bucket, key].append(None)

    def read(self, bucket, key):
        response = outcome(self.s3.get_object, Bucket=bucket, Key=key)
        found = response["Body"].read() if isinstance(response, dict) else response
        values = self.history[bucket, key]
        check(found == (values[-1] or 404), f"the application read {found} from {bucket}/{key} after writing {values}")

    def list(self, bucket, _):
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix="orders/", MaxKeys=25)
        found = [entry["Key"] for page in pages for entry in page.get("Contents", [])]
        expected = [key for (name, key), values in self.history.items() if name == bucket and values[-1]]
        check(found == expected, f"the application's listing of {bucket} differs in {set(found) ^ set(expected)}")

    def run(self):
        while not self.stopped.wait(0.01):
            [action] = random.choices((self.read, self.write, self.delete, self.list), (10, 4, 1, 1))
            action(*random.choice(list(self.history)))
            self.requests += 1

    def proceed(self):
        target = self.requests + 100
        until("the application has sent 100 requests", lambda: self.task.result() if self.task.done() else self.requests >= target)

    def verify(self, url):
        self.stopped.set()
        self.task.result()
        self.switch(url)
        for bucket in LIVE_BUCKETS:
            self.list(bucket, None)
        for (bucket, key), values in self.history.items():
            self.read(bucket, key)
            if bucket == "journal":
                versions = self.s3.list_object_versions(Bucket=bucket, Prefix=key)["Versions"]
                found = [self.s3.get_object(Bucket=bucket, Key=key, VersionId=entry["VersionId"])["Body"].read() for entry in versions]
                check(found[::-1] == [value for value in values if value], f"{key} has the versions {found[::-1]}, not {values}")


def start(node, url, *arguments, **options):
    return atoll(node, "import", "start", url, *arguments, "--source-key", ROOT[0], **options)


def migrate(sandbox, sizes, history):
    minio = Minio(sandbox)
    populate(minio, history)
    expected = {bucket: (inventory(minio.s3, bucket), settings(minio.s3, bucket)) for bucket in STATIC_BUCKETS}
    gate = Gate(sandbox, minio.port)
    cluster = destination(sandbox, sizes, encrypted=True)
    first, last = cluster.nodes[0], cluster.nodes[-1]
    application = Application(sandbox, minio.url)

    note("importing, and switching the application")
    atoll(first, "import", "iam", minio.export_iam())
    note(start(first, gate.url, "--prune", "--max-delete", 1000, "--no-wait"))
    application.switch(last.s3_url)
    application.proceed()
    part = {"Bucket": "photos", "Key": "video", "Range": f"bytes={5 * MIB - 9}-{5 * MIB + 9}"}
    check(last.s3.get_object(**part)["Body"].read() == minio.s3.get_object(**part)["Body"].read(), "a range differs")
    check(gate.reached.wait(TIMEOUT_SECONDS), "the import makes no progress")
    atoll(first, "import", "finish", "photos", status=1)

    note("killing the nodes that import")
    for node in cluster.nodes_of(first.region):
        node.kill()
    gate.opened.set()
    for node in cluster.nodes_of(first.region):
        cluster.start_node(node)
    until("the node has restarted", first.is_ready)
    application.proceed()
    note(atoll(first, "import", "status", "--wait"))
    minio.s3.put_object(Bucket="cache", Key="late")
    note(atoll(first, "import", "finish"))
    last.s3.head_object(Bucket="cache", Key="late")
    minio.stop()
    application.proceed()

    note("comparing")
    application.verify(last.s3_url)
    for node in {first, last}:
        for bucket, (versions, configuration) in expected.items():
            check_equal(f"{bucket} on {node.name}", inventory(node.s3, bucket), versions)
            check_equal(f"settings of {bucket} on {node.name}", settings(node.s3, bucket), configuration)
        urllib.request.urlopen(f"{node.s3_url}/photos/directory/file", timeout=10).close()
        for key in ("contract", "held"):
            version = expected["vault"][0][key, "Versions", 1, "listed VersionId"]
            check(outcome(node.s3.delete_object, Bucket="vault", Key=key, VersionId=version) == 403, f"{key} is not locked")
    application.verify(first.s3_url)
    count = sum(field[-1] == "listed VersionId" for versions, _ in expected.values() for field in versions)
    return f"{count} versions are identical, and all {application.requests} requests of the application were correct"


@case
def single_node(sandbox):
    return migrate(sandbox, sizes=(1,), history=1050)


@case
def regions(sandbox):
    return migrate(sandbox, sizes=(3, 1), history=50)


def mentions(output, *texts):
    check(all(text in output for text in texts), f"expected {texts} in:\n{output}")


def rejected_sources(sandbox, minio, node):
    closed = f"http://127.0.0.1:{reserve_port(sandbox)}"
    mentions(start(node, closed, "data", status=1), "cannot reach", closed)
    mentions(start(node, minio.url, "data", stdin="wrong-secret", status=1), "SignatureDoesNotMatch", ROOT[0], minio.url)
    mentions(start(node, minio.url, "missing", status=1), "NoSuchBucket", "missing")
    mentions(start(node, "http://169.254.169.254", status=1), "link-local")
    check(not node.s3.list_buckets()["Buckets"], "a rejected import created a bucket")

    # Without this permission, MinIO omits the retention from its responses.
    minio.mc("mb", "--with-lock", "old/locked")
    minio.s3.put_object(Bucket="locked", Key="held", ObjectLockLegalHoldStatus="ON")
    grant = {"Effect": "Allow", "Action": ["s3:Get*", "s3:List*"], "Resource": ["arn:aws:s3:::*"]}
    denial = grant | {"Effect": "Deny", "Action": ["s3:GetObjectLegalHold"]}
    minio.mc("admin", "policy", "create", "old", "weak", sandbox.file("weak", json.dumps({"Version": "2012-10-17", "Statement": [grant, denial]})))
    minio.mc("admin", "user", "add", "old", "weak", ROOT[1])
    minio.mc("admin", "policy", "attach", "old", "weak", "--user", "weak")
    mentions(atoll(node, "import", "start", minio.url, "locked", "--source-key", "weak", status=1), "legal-hold", "AccessDenied")
    atoll(node, "import", "cancel", "locked")


def concurrent_keys(first, second):
    atoll(first, "link", "pause", second.region)
    for node in (first, second):
        atoll(node, "key", "import", "same", "--role", "reader")
        atoll(node, "key", "import", "different", "--role", "reader", stdin=node.name)
    atoll(first, "link", "resume", second.region)
    for node in (first, second):
        until("the conflicting key is disabled", lambda: any(key.get("disabled") for key in node.get("/v1/cluster/keys")["keys"]))
        connect(node.s3_url, ("same", ROOT[1])).list_buckets()
    atoll(first, "key", "import", "different", "--role", "reader", "--replace", "--wait")
    connect(second.s3_url, ("different", ROOT[1])).list_buckets()


@case
def faults(sandbox):
    minio = Minio(sandbox)
    minio.mc("mb", "old/data")
    minio.mc("ilm", "rule", "add", "old/data", "--expire-days", "9", "--expire-all-object-versions")
    minio.mc("ilm", "rule", "add", "old/data", "--expire-days", "90", "--prefix", "tmp/")
    for key, body in {"a": b"a", "flipped": Gate.MARKER, "gate": b"g", "rotten": os.urandom(3 * MIB), "z": b"z"}.items():
        minio.s3.put_object(Bucket="data", Key=key, Body=body)
    node, second = destination(sandbox, (1, 1)).nodes
    rejected_sources(sandbox, minio, node)

    note("corrupting one object on disk and one in transit, and stopping the source")
    [part] = (minio.data / "data" / "rotten").rglob("part.1")
    intact = part.read_bytes()
    part.write_bytes(intact[:-8] + bytes(8))
    gate = Gate(sandbox, minio.port)
    gate.corrupts = True
    mentions(start(node, gate.url, "data", "--no-wait"), "lifecycle rule", "was not copied")
    check(len(settings(node.s3, "data")["Rules"]) == 1, "the supported lifecycle rule is missing")
    check(gate.reached.wait(TIMEOUT_SECONDS), "the import makes no progress")
    minio.stop()
    gate.opened.set()
    until("the outage is reported", lambda: f"cannot reach the source {gate.url}" in atoll(node, "import", "status"), pause=1)
    status = outcome(connect(node.s3_url, ROOT).get_object, Bucket="data", Key="gate")
    check(status == 503, f"a read that needs the source returned {status}")
    minio.start()
    output = atoll(node, "import", "status", "--wait", status=1)
    note(output)
    mentions(output, "data/flipped", "data/rotten")
    atoll(node, "import", "finish", status=1)
    part.write_bytes(intact)
    gate.corrupts = False
    atoll(node, "import", "repeat")
    minio.s3.delete_object(Bucket="data", Key="z")
    mentions(atoll(node, "import", "finish", status=1), "--keep-extra")
    atoll(node, "import", "repeat", "--prune")
    atoll(node, "import", "finish")
    check_equal("repaired import", inventory(second.s3, "data"), inventory(minio.s3, "data"))
    mentions(start(node, minio.url, "data", status=1), "--settings")
    minio.stop()

    note("importing over TLS into a tenant's bucket in a placement")
    secure = Minio(sandbox, tls=True, region="eu-central-7")
    secure.mc("mb", "--with-versioning", "old/private")
    secure.s3.put_object(Bucket="private", Key="file", Body=b"text")
    mentions(start(node, secure.url, status=1), "--source-ca")
    atoll(node, "placement", "create", "eu", second.region, "--partitions", 2)
    start(node, secure.url, "--source-ca", secure.certificate, "--tenant", "acme", "--placement", "eu")
    mentions(atoll(node, "import", "finish"), "acme/private")
    atoll(node, "key", "import", "acme-app", "--role", "reader", "--tenant", "acme")
    check_equal("tenant's bucket", inventory(connect(second.s3_url, ("acme-app", ROOT[1])), "private"), inventory(secure.s3, "private"))
    concurrent_keys(node, second)
    return "every fault was reported by name, and the repeated import is complete"


@case
def speed(sandbox):
    """Alternates between `mc mirror` and an import, from the same MinIO to the same node."""
    minio = Minio(sandbox)
    [node] = destination(sandbox, partitions=64).nodes
    minio.mc("alias", "set", "new", node.s3_url, *ROOT)
    tools = {
        "mirror": lambda bucket: minio.mc("mirror", "--quiet", f"old/{bucket}", f"new/{bucket}"),
        "import": lambda bucket: start(node, minio.url, bucket),
    }
    results = []
    for count, size in ((2000, 16 * 1024), (12, 16 * MIB)):
        seconds = {tool: [] for tool in tools}
        for number, tool in enumerate([*tools] * 3):
            # Each run has new data, because Atoll deduplicates.
            bucket = f"{tool}-{count}-{number}"
            minio.mc("mb", f"old/{bucket}", f"new/{bucket}")
            parallel(lambda key: minio.s3.put_object(Bucket=bucket, Key=f"{key % 20}/{key}", Body=os.urandom(size)), range(count))
            started = time.monotonic()
            tools[tool](bucket)
            seconds[tool].append(time.monotonic() - started)
            note(f"{bucket}: {seconds[tool][-1]:.2f} s")
        medians = ", ".join(f"{tool} {statistics.median(times):.2f} s" for tool, times in seconds.items())
        results.append(f"{count} x {size >> 10} KiB: {medians}")
    return "; ".join(results)
