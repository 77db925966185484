"""Cases for multiple disks, compression, erasure coding and tiers."""

import contextlib
import json
import os
import random
import secrets
import shutil
import signal
import subprocess
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone

import forensics
import servers
from cases.backups import create_point, manual_backup, restore
from botocore.exceptions import BotoCoreError, ClientError
from cluster import REGIONS, Skipped, client, command, until
from cases.encryption import KEY_FILES, check_does_not_start, new_keys, restart
from harness import MIB, case, check, cli, note
from cases.sse import sign_in

BUCKET = "photos"
STORAGE = "\n[storage]\npack_after_ms = 2000\npack_interval_ms = 1000\nrepair_after_ms = 20000\ndisk_reserve_bytes = 1048576\n"
# A lifecycle day of two seconds also allows a short grace period for garbage.
OBJECTS = "lifecycle_day_ms = 2000, lifecycle_interval_ms = 1000, garbage_grace_ms = {}"
SETTLE_SECONDS = 300


class Objects(dict):
    """The expected objects, as a map from key to the seed and size of incompressible content."""

    @staticmethod
    def parts(seed, size):
        generator = random.Random(seed)
        return (generator.randbytes(min(8 * MIB, size - start)) for start in range(0, size, 8 * MIB))

    def content(self, key):
        return b"".join(self.parts(*self[key]))

    def put(self, node, key, size, bucket=BUCKET, **options):
        seed, target = secrets.randbits(64), {"Bucket": bucket, "Key": key}
        if size <= 8 * MIB:
            node.s3.put_object(**target, Body=b"".join(self.parts(seed, size)), **options)
        else:
            target["UploadId"] = node.s3.create_multipart_upload(**target, **options)["UploadId"]
            parts = [
                {"PartNumber": number, "ETag": node.s3.upload_part(**target, PartNumber=number, Body=part)["ETag"]}
                for number, part in enumerate(self.parts(seed, size), 1)
            ]
            node.s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts})
        self[key] = seed, size

    def delete(self, node, key):
        node.s3.delete_object(Bucket=BUCKET, Key=key)
        del self[key]

    def size(self):
        return sum(size for _, size in self.values())

    def verify_one(self, node, key, bucket=BUCKET):
        """Reads an object without retries, and compares it byte for byte."""
        body = node.s3_once.get_object(Bucket=bucket, Key=key)["Body"]
        for part in self.parts(*self[key]):
            # A sized read returns the start of an aborted body without an error.
            found = body.read(len(part))
            check(part.startswith(found), f"{key} differs on {node.name}")
            check(len(found) == len(part), f"{node.name} aborted the download of {key} after {body.tell()} bytes")
        check(not body.read(), f"{key} is too long on {node.name}")

    def verify(self, nodes, bucket=BUCKET):
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda key: self.verify_one(random.choice(nodes), key, bucket), self))

    def verify_ranges(self, node, key):
        content = self.content(key)
        for start in (0, MIB - 1, 4 * MIB - 7, len(content) - 1):
            found = node.s3_once.get_object(Bucket=BUCKET, Key=key, Range=f"bytes={start}-{start + 70_000}")["Body"].read()
            check(found == content[start : start + 70_001], f"the range at {start} of {key} differs")


def storage(node):
    status = node.get("/v1/cluster/storage")
    return status | {tier["tier"]: tier for tier in status["tiers"]}


def wait_for(node, description, condition):
    def holds():
        if not condition(status := storage(node)):
            raise ValueError({key: value for key, value in status.items() if key not in ("nodes", "tiers")})
        return status

    return until(description, holds, SETTLE_SECONDS)


def replica_bytes(node):
    with urllib.request.urlopen(node.url + "/metrics", timeout=30) as response:
        return sum(int(line.split()[-1]) for line in response if line.startswith(b"atoll_chunks_bytes{"))


def du(*paths):
    """Returns the allocated bytes. Files may disappear during the scan."""
    output = subprocess.run(["du", "--total", "--summarize", "--block-size=1", *paths], capture_output=True, text=True).stdout
    return int(output.splitlines()[-1].split()[0])


def shard_files(*roots):
    return [os.path.join(path, name) for root in roots for path, _, names in os.walk(root) if "/shards" in path for name in names]


def wait_for_stripes(nodes, scheme):
    """Waits until the disks have exactly the shards of complete stripes with the given scheme."""
    data, parity = map(int, scheme.split("+"))

    def is_settled(status):
        stripes = {entry["redundancy"]: entry["count"] for entry in status["stripes"]}
        files = len(shard_files(*(node.data for node in nodes)))
        files -= sum(held["count"] for held in status["quarantine"]["held"] if held["kind"] == "shards")
        return not status["pending_bytes"] and list(stripes) == [parity] and files == stripes[parity] * (data + parity)

    return wait_for(nodes[0], f"all data is in complete {scheme} stripes", is_settled)


def destroy(node):
    """Deletes the object data of a running node."""
    for disk in node.data.glob("disk[0-9]"):
        for entry in disk.iterdir():
            if entry.is_dir():
                # The node may be writing to the directory, so it is moved away first.
                shutil.rmtree(entry.rename(node.data.parent / secrets.token_hex(8)))


def error_of(call, **arguments):
    try:
        call(**arguments)
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"], error.response["Error"]["Code"]
    return None


def reload(cluster, expect_error=None):
    cluster.write_config()
    for node in cluster.nodes:
        if expect_error:
            output = cli(node, "config", "reload", fails=True)
            check(expect_error in output, f"expected {expect_error!r}: {output}")
        else:
            cli(node, "config", "reload")
        until(f"{node.name} is connected", node.is_connected)


def in_zones(cluster):
    for index, node in enumerate(cluster.nodes):
        node.options = f'zone = "{"abc"[index % 3]}"\ndisks = [{{ path = "disk1" }}, {{ path = "disk2" }}]\n'


@case
def erasure_coding(sandbox):
    cluster = sandbox.cluster("nine", STORAGE, nodes=9, prepare=in_zones)
    nodes, objects = cluster.nodes, Objects()
    cluster.create_bucket(BUCKET)
    for size, count in ((32 << 10, 300), (300_000, 100), (3 * MIB, 20), (40 * MIB, 3), (1024 * MIB, 1)):
        for number in range(count):
            objects.put(random.choice(nodes), f"{size}-{number}", size)
    note("waiting for the data to settle")
    wait_for_stripes(nodes, "6+3")
    disks = [disk for node in nodes for disk in node.data.glob("disk[0-9]")]
    until("the replicas are released", lambda: du(*disks) <= 1.52 * objects.size() + 20 * MIB, SETTLE_SECONDS)
    ratio = du(*(node.data for node in nodes)) / objects.size()
    check(ratio <= 1.6, f"the data directories take {ratio:.3f} times the size of the objects")
    note(cli(nodes[0], "storage", "status"))
    objects.verify_ranges(nodes[1], f"{40 * MIB}-0")

    note("destroying the disks of three nodes")
    for node in random.sample(nodes, 3):
        destroy(node)
    objects.verify(nodes)
    wait_for_stripes(nodes, "6+3")

    note("stopping a zone")
    for node in nodes[::3]:
        node.kill()
    running = [node for index, node in enumerate(nodes) if index % 3]
    for node in running:
        until("the region has leaders", lambda node=node: node.s3_once.list_objects_v2(Bucket=BUCKET))
    objects.verify(running)
    for node in nodes[::3]:
        restart(cluster, node)
    objects.delete(nodes[0], f"{1024 * MIB}-0")

    note("losing four shards")
    for node in nodes[:4]:
        destroy(node)
    # With the short grace period, some data may have moved to narrower stripes during the outage.
    for node in nodes[4:7]:
        destroy(node)
    wait_for(nodes[0], "packs are reported as lost", lambda status: status["lost_packs"])
    report = cli(nodes[0], "verify", fails=True)
    failed = [key for key in objects if f'LOST     bucket {BUCKET}, key "{key}"' in report]
    check(failed, f"no object is named: {report}")
    for key in objects:
        if key not in failed:
            objects.verify_one(nodes[8], key)
        elif key in failed[:20]:
            found = error_of(nodes[8].s3_once.get_object, Bucket=BUCKET, Key=key)
            check(found == (503, "ServiceUnavailable"), f"reading the lost object {key} returned {found}")
    return f"{ratio:.3f} times the object size on nine nodes; {len(failed)} lost objects named"


@case
def disks(sandbox):
    def prepare(cluster):
        cluster.region_options = 'erasure_coding = "2+1"\n'
        cluster.nodes[0].options = f'disks = [{{ path = "{small}" }}, {{ path = "disk1" }}]\n'
        for node in cluster.nodes[1:]:
            node.options = 'disks = [{ path = "disk1" }, { path = "disk2" }]\n'

    (small := sandbox.directory / "small").mkdir()
    is_mounted = not subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", small], capture_output=True).returncode
    if is_mounted:
        sandbox.callback(subprocess.run, ["umount", "--lazy", small])
    cluster = sandbox.cluster("disks", STORAGE + "scrub_interval_ms = 5000\n", nodes=3, prepare=prepare)
    nodes, objects = cluster.nodes, Objects()
    cluster.create_bucket(BUCKET)

    def write(prefix):
        for number in range(12):
            objects.put(random.choice(nodes), f"{prefix}-{number}", 5 * MIB + number)
        objects.verify(nodes)

    def state(node, name):
        found = next(entry for entry in storage(node)["nodes"] if entry["node"] == node.name)
        return next(disk["state"] for disk in found["disks"] if disk["path"].endswith(name))

    note("filling a disk" if is_mounted else "cannot mount a tmpfs, so no disk is filled")
    if is_mounted:
        with contextlib.suppress(OSError):
            (small / "filler").write_bytes(bytes(24 * MIB))
        until("the disk is full", lambda: state(nodes[0], "small") == "full")
    write("full")
    nodes[0].options = f'disks = [{{ path = "{small}", drain = true }}, {{ path = "disk1" }}]\n'
    reload(cluster)
    until("the small disk is drained", lambda: state(nodes[0], "small") == "drained")
    wait_for_stripes(nodes, "2+1")

    note("corrupting shards")
    corrupted = shard_files(nodes[1].data)
    for path in corrupted:
        with open(path, "r+b") as file:
            file.seek(os.path.getsize(path) // 2)
            file.write(b"corrupted")
    objects.verify(nodes)
    until("the corrupt shards are replaced", lambda: not any(map(os.path.exists, corrupted)), SETTLE_SECONDS)
    wait_for_stripes(nodes, "2+1")

    note("removing a disk")
    removed = nodes[2].data / "disk1"
    shutil.rmtree(removed)
    removed.mkdir()
    objects.verify(nodes)
    write("removed")
    restart(cluster, nodes[2])
    wait_for_stripes(nodes, "2+1")
    check(not list(removed.iterdir()), "the node wrote to the empty mount point")
    check("marker file is missing" in cli(nodes[0], "storage", "status", fails=True), "the failed disk is not reported")
    cli(nodes[2], "storage", "adopt", str(removed))
    until("the replacement is in use", lambda: state(nodes[2], "disk1") == "healthy")

    note("draining a disk and adding another")
    nodes[1].options = 'disks = [{ path = "disk1", drain = true }, { path = "disk2" }, { path = "disk3" }]\n'
    reload(cluster)
    until("the disk is drained", lambda: state(nodes[1], "disk1") == "drained", SETTLE_SECONDS)
    nodes[1].options = 'disks = [{ path = "disk2" }, { path = "disk3" }]\n'
    reload(cluster)
    destroy(nodes[0])
    objects.verify(nodes)
    wait_for_stripes(nodes, "2+1")

    lines = (json.dumps({"at": 1_790_000_000 + n, "level": "info", "path": f"/orders/{random.randrange(9999)}"}) for n in range(200_000))
    logs = "\n".join(lines).encode()
    # After a reload, the status marks its sizes as incomplete until every node has scanned its packs.
    scanned = wait_for(nodes[0], "the scans are complete", lambda status: all(node["scan"] == "complete" for node in status["nodes"]))
    before = scanned["hot"]
    stored_bytes = sum(size for _, size in objects.values())
    check(before["unique_bytes"] == stored_bytes, f"the status reports {before} for {stored_bytes} bytes")
    nodes[0].s3.put_object(Bucket=BUCKET, Key="logs", Body=logs)
    after = wait_for(nodes[0], "the logs are packed", lambda status: status["hot"]["unique_bytes"] == before["unique_bytes"] + len(logs))
    ratio = (after["hot"]["compressed_bytes"] - before["compressed_bytes"]) / len(logs)
    found = nodes[1].s3.get_object(Bucket=BUCKET, Key="logs", Range=f"bytes={MIB - 5}-{MIB + 5}")["Body"].read()
    check(found == logs[MIB - 5 : MIB + 6] and ratio < 1 / 3, f"the logs take {ratio:.2f} of their size")
    cluster.converge()
    cluster.stop_and_verify()

    (nodes[2].data / "alias").symlink_to("disk2")
    for options, expected in [
        ('disks = [{ path = "disk2" }, { path = "alias" }]\n', "list each directory once"),
        (f'disks = [{{ path = "{nodes[1].data / "disk2"}" }}]\n', "belongs to a different data directory"),
    ]:
        nodes[2].options = options
        cluster.write_config()
        check_does_not_start(cluster, nodes[2], expected)
    return f"{len(objects)} objects survived full, corrupt, removed and drained disks; JSON logs take {ratio:.2f} of their size"


class ColdStore:
    """MinIO as the cold tier of every region."""

    def __init__(self, sandbox):
        self.fields = servers.minio(sandbox) | {"key_file": sandbox.file("cold.key", secrets.token_hex(32))}
        self.s3, self.directory = client(self.fields["s3_endpoint"], attempts=3), sandbox.directory / "minio"
        self.pid = int(command("pgrep", "--full", f"minio server .* {self.directory}"))

    def configure(self, cluster, **overrides):
        fields = ", ".join(f"{key} = {json.dumps(value, default=str)}" for key, value in (self.fields | overrides).items())
        cluster.region_options = f"cold = {{ {fields} }}\n"

    def sizes(self, prefix=""):
        listing = self.s3.list_objects_v2(Bucket="backups", Prefix=f"atoll/{prefix}")
        return {entry["Key"]: entry["Size"] for entry in listing.get("Contents", []) if not entry["Key"].endswith("/owner")}

    @contextlib.contextmanager
    def frozen(self):
        os.kill(self.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.pid, signal.SIGCONT)


@case
def tiers(sandbox):
    if not shutil.which("aws"):
        raise Skipped("the AWS CLI is not installed")
    cold = ColdStore(sandbox)

    def prepare(cluster):
        cold.configure(cluster)
        cluster.region_options += 'erasure_coding = "2+1"\n'
        cluster.objects = OBJECTS.format(20_000)
        for node in cluster.nodes:
            node.options = 'disks = [{ path = "disk-fast" }, { path = "disk-large", class = "warm" }]\n'

    cluster = sandbox.cluster("tiers", STORAGE + "read_cache_bytes = 0\n", nodes=3, prepare=prepare)
    nodes, objects = cluster.nodes, Objects()
    cluster.create_bucket(BUCKET)

    def aws(operation, *arguments):
        return json.loads(command("aws", "s3api", operation, "--endpoint-url", nodes[0].s3_url, "--bucket", BUCKET, *arguments) or "{}")

    def transition(*steps):
        rule = {"Status": "Enabled", "Filter": {"Prefix": "old/"}, "Transitions": [{"Days": days, "StorageClass": name} for days, name in steps]}
        aws("put-bucket-lifecycle-configuration", "--lifecycle-configuration", json.dumps({"Rules": [rule]}))

    def local_bytes(disk):
        return du(*(node.data / disk for node in nodes))

    for key, size in {"old/a": 200_000, "old/b": 6 * MIB, "old/c": 70 * MIB, "new": MIB, "old/tiny": 1000}.items():
        objects.put(nodes[1], key, size)
    old, before = objects.size() - MIB - 1000, aws("head-object", "--key", "old/c")
    transition((1, "STANDARD_IA"))
    until("the data is on the warm disks", lambda: local_bytes("disk-large") > 1.5 * old and local_bytes("disk-fast") < 10 * MIB, SETTLE_SECONDS)
    objects.verify(nodes)
    transition((1, "STANDARD_IA"), (2, "GLACIER"))
    until("the data is in the cold store", lambda: sum(cold.sizes().values()) > old and local_bytes("disk-large") < 5 * MIB, SETTLE_SECONDS)
    classes = {entry["Key"]: entry["StorageClass"] for entry in aws("list-objects-v2")["Contents"]}
    check(classes == {"new": "STANDARD", "old/tiny": "STANDARD"} | dict.fromkeys(("old/a", "old/b", "old/c"), "GLACIER"), f"{classes}")
    check(aws("head-object", "--key", "old/c") == before | {"StorageClass": "GLACIER"}, "a transition changed the object's metadata")

    def is_archived():
        return error_of(nodes[2].s3_once.get_object, Bucket=BUCKET, Key="old/c") == (403, "InvalidObjectState")

    check(is_archived(), "an archived object is readable")
    aws("restore-object", "--key", "old/c", "--restore-request", '{"Days": 300}')
    check('ongoing-request="false", expiry-date=' in aws("head-object", "--key", "old/c")["Restore"], "the restore is not reported")
    objects.verify_one(nodes[2], "old/c")
    objects.verify_ranges(nodes[1], "old/c")
    until("the restored object has replicas", lambda: local_bytes("disk-fast") > 3 * 70 * MIB, SETTLE_SECONDS)
    objects.put(nodes[0], "instant", 3 * MIB, StorageClass="GLACIER_IR")
    wait_for(nodes[0], "the new object is cold", lambda status: status["cold"]["logical_bytes"] > old + 2 * MIB)
    until("its replicas are released", lambda: all(replica_bytes(node) < 71 * MIB for node in nodes), SETTLE_SECONDS)

    note("freezing the cold store")
    with cold.frozen():
        restart(cluster, nodes[1])
        for key in "new", "old/c":
            objects.verify_one(nodes[1], key)
        check(error_of(nodes[1].s3_once.get_object, Bucket=BUCKET, Key="instant") == (503, "ServiceUnavailable"), "a cold read did not fail")
        check("cold store is unavailable" in cli(nodes[0], "storage", "status", fails=True), "the outage is not reported")
    objects.verify_one(nodes[1], "instant")
    cli(nodes[0], "object", "restore", f"{BUCKET}/old/c", "--days", 1)
    until("the restore has expired", lambda: is_archived() and local_bytes("disk-fast") < 10 * MIB, SETTLE_SECONDS)

    note("rejecting unusable settings, and draining the tier")
    for overrides in {"s3_endpoint": "http://127.0.0.1:1"}, {"key_file": sandbox.file("other.key", secrets.token_hex(32))}:
        cold.configure(cluster, **overrides)
        reload(cluster, "[region.cold] do not work")
    cluster.region_options = ""
    reload(cluster, "cold tier still has data")
    cold.configure(cluster, drain=True)
    reload(cluster)
    until("the cold store is drained", lambda: not cold.sizes(), SETTLE_SECONDS)
    objects.verify_one(nodes[0], "instant")
    cold.configure(cluster)
    reload(cluster)
    until("the data is cold again", lambda: sum(cold.sizes().values()) > old, SETTLE_SECONDS)

    note("deleting the objects")
    directory = next(iter(cold.sizes())).rsplit("/", 1)[0]
    cold.s3.put_object(Bucket="backups", Key=f"{directory}/0123456789abcdef", Body=b"orphan")
    check("cold object" in cli(nodes[0], "storage", "rebuild"), "the unknown object is not in quarantine")
    objects.put(nodes[0], "old/b", 200_000)
    command("aws", "s3", "rm", "--recursive", "--endpoint-url", nodes[0].s3_url, f"s3://{BUCKET}")
    until("the cold store and the disks are empty", lambda: not cold.sizes() and not shard_files(cluster.directory), SETTLE_SECONDS)
    return "objects moved to warm disks and to MinIO, were restored, and were deleted from MinIO"


@case
def storage_crashes(sandbox):
    cold = ColdStore(sandbox)

    def prepare(cluster):
        cold.configure(cluster)
        cluster.region_options += 'erasure_coding = "2+1"\n'
        cluster.objects = OBJECTS.format(40_000)

    # A short grace period for repairs makes every crash move shards away and back.
    tables = STORAGE.replace("repair_after_ms = 20000", "repair_after_ms = 0").replace("interval_ms = 1000", "interval_ms = 300")
    cluster = sandbox.cluster("crashes", tables, nodes=4, partitions=8, prepare=prepare)
    nodes, objects, stop, uncertain = cluster.nodes, Objects(), threading.Event(), set()
    cluster.create_bucket(BUCKET)

    def write():
        while not stop.wait(0.05):
            node, key = random.choice(nodes), secrets.token_hex(4)
            try:
                if len(objects) > 30:
                    del objects[key := random.choice(list(objects))]
                    node.s3_once.delete_object(Bucket=BUCKET, Key=key)
                else:
                    objects.put(node, key, random.choice((100_000, 3 * MIB)), StorageClass=random.choice(("STANDARD", "STANDARD_IA", "GLACIER_IR")))
            except (BotoCoreError, ClientError):
                uncertain.add(key)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            for _ in range(kills := 16):
                # Kills a node as soon as any shard appears or disappears.
                before, deadline = shard_files(cluster.directory), time.monotonic() + 10
                while before == shard_files(cluster.directory) and time.monotonic() < deadline:
                    pass
                (node := random.choice(nodes)).kill()
                time.sleep(random.choice((0, 4)))
                restart(cluster, node)
        finally:
            stop.set()
        writer.result()
    wait_for_stripes(nodes, "2+1")
    objects.verify(nodes)

    note("removing a node")
    cli(nodes[0], "node", "remove", nodes[3].name)
    nodes[3].kill()
    check(not storage(nodes[0])["degraded_stripes"], "the removal reduced the redundancy")
    for path in nodes[3].data, nodes[0].data / "shards":
        shutil.rmtree(path)
    objects.verify(nodes[:3])
    check("too few nodes or zones" in cli(nodes[0], "node", "remove", nodes[2].name, "--fewer-replicas", fails=True), "unclear error")
    for key in [*objects, *uncertain]:
        nodes[0].s3.delete_object(Bucket=BUCKET, Key=key)
    until("no garbage remains", lambda: not cold.sizes() and not shard_files(cluster.directory), SETTLE_SECONDS)
    return f"{len(objects)} objects survived {kills} kills, and no garbage remained"


@case
def storage_features(sandbox):
    cold = ColdStore(sandbox)
    backup_key = sandbox.file("backup.key", secrets.token_hex(32))

    def prepare(cluster):
        cold.configure(cluster)
        cluster.objects = OBJECTS.format(600_000)
        new_keys(cluster)
        cluster.run("key", "init", "--dir", cluster.certificates)
        for node in cluster.nodes:
            node.options = 'disks = [{ path = "disk1" }]\n'

    tables = STORAGE + KEY_FILES + '\n[auth]\nanonymous = "admin"\n' + manual_backup(sandbox.directory / "backup", key_file=backup_key)
    cluster = sandbox.cluster("features", tables, regions=REGIONS[:2], nodes=4, partitions=4, prepare=prepare)
    sign_in(sandbox, cluster)
    east, west = map(cluster.nodes_of, REGIONS[:2])
    objects, placed, marker = Objects(), Objects(), secrets.token_hex(16)
    cluster.create_bucket(BUCKET)
    cli(east[0], "kms", "create", "photos")
    cli(west[0], "placement", "create", "eu", REGIONS[1], "--partitions", 2)
    until("the placement is ready", lambda: west[0].s3.create_bucket(Bucket="placed", CreateBucketConfiguration={"LocationConstraint": "eu"}))
    east[0].s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": datetime.now(timezone.utc) + timedelta(days=1)}
    locked = Objects()
    for name in "STANDARD", "GLACIER_IR":
        objects.put(east[0], f"plain-{name}", 9 * MIB, StorageClass=name)
        objects.put(east[0], f"kms-{name}", MIB, StorageClass=name, ServerSideEncryption="aws:kms", SSEKMSKeyId="photos")
        objects.put(east[0], f"erased/{name}", 5 * MIB, StorageClass=name)
        east[0].s3.put_object(Bucket=BUCKET, Key=f"marker-{name}", Body=marker.encode() + os.urandom(200_000), StorageClass=name)
        locked.put(east[0], name, MIB, "locked", StorageClass=name, **lock)
        placed.put(west[0], name, 2 * MIB, "placed", StorageClass=name)

    def wait_for_packs():
        for nodes in east, west:
            wait_for(nodes[0], "the replicas are released", lambda status: status["cold"]["logical_bytes"] and not status["pending_bytes"] and not any(map(replica_bytes, nodes)))

    cluster.converge()
    wait_for_packs()
    for expected, bucket in (objects, BUCKET), (locked, "locked"), (placed, "placed"):
        expected.verify(cluster.nodes, bucket)
    for version in east[0].s3.list_object_versions(Bucket="locked")["Versions"]:
        found = error_of(east[0].s3.delete_object, Bucket="locked", Key=version["Key"], VersionId=version["VersionId"])
        check(found == (403, "AccessDenied"), f"deleting a locked version returned {found}")
    copies = {region: {key.split("/")[3] for key in cold.sizes(f"features/{region}")} for region in REGIONS[:2]}
    check(len(copies[REGIONS[0]]) == 1 and len(copies[REGIONS[1]]) == 2, f"the placed data is in the wrong cold directories: {copies}")

    note("backing up and restoring")
    create_point(east[0])
    restore(east[0], "--bucket", BUCKET, "--prefix", "plain", "--into", "copy")
    Objects({key: value for key, value in objects.items() if key.startswith("plain")}).verify(east, "copy")
    check(east[0].s3.head_object(Bucket="copy", Key="plain-GLACIER_IR")["StorageClass"] == "GLACIER_IR", "the restore lost the class")
    source = {"Bucket": BUCKET, "Key": "kms-GLACIER_IR"}
    east[0].s3.copy_object(Bucket=BUCKET, Key="copied", CopySource=source)
    objects["copied"] = objects[source["Key"]]
    objects.delete(east[0], source["Key"])

    note("erasing")
    cluster.converge()
    wait_for_packs()
    before = sum(cold.sizes().values()), sum(map(os.path.getsize, shard_files(*(node.data for node in cluster.nodes))))
    erasure = json.loads(cli(east[0], "erase", "prefix", BUCKET, "erased/", "--yes", "--no-wait", "--json"))["id"]

    def is_erased():
        # The erasure waits until the backup has archived the log.
        create_point(east[0])
        return east[0].get(f"/v1/cluster/erasures/{erasure}")["state"] == "complete"

    until("the erasure is complete", is_erased, SETTLE_SECONDS)
    after = sum(cold.sizes().values()), sum(map(os.path.getsize, shard_files(*(node.data for node in cluster.nodes))))
    check(before[0] - after[0] >= 2 * 5 * MIB and before[1] - after[1] >= 2 * 7 * MIB, f"the erasure freed too little: {before} to {after}")
    for key in [key for key in objects if key.startswith("erased/")]:
        del objects[key]

    note("recovering a region's packs from the other region")
    # Four nodes use 2+2 stripes, which survive the loss of two nodes.
    for node in east[:3]:
        destroy(node)
    for key in cold.sizes(f"features/{REGIONS[0]}"):
        cold.s3.delete_object(Bucket="backups", Key=key)
    objects.verify(east)
    wait_for(east[0], "the cold packs are rewritten", lambda status: not status["lost_packs"] and not status["degraded_stripes"] and cold.sizes(f"features/{REGIONS[0]}"))
    cluster.converge()
    cluster.kill_all()
    leaks = forensics.search([*(node.data for node in cluster.nodes), cold.directory], [marker])[marker]
    check(not leaks, f"found plaintext in {leaks}")
    for node in east:
        cluster.start_node(node)
    for node in east:
        until(f"{node.name} serves reads", lambda node=node: node.s3_once.list_objects_v2(Bucket=BUCKET))
    objects.verify(east)
    return "encryption, Object Lock, backups, placement and erasure work on erasure-coded and cold data"
