"""Runs real S3 applications from three regions over lossy links.

These cases back the table in docs/guides/s3-clients.md. Applications hand data to each other
without waiting for replication. Only the final comparison of all regions waits, unless a comment
gives another reason.
"""

import contextlib
import filecmp
import itertools
import json
import os
import random
import re
import shutil
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from botocore.exceptions import ClientError

from cluster import REGIONS, Failed, Skipped, command
from harness import JOB_SECONDS, MIB, case, check, cli, note

BUCKET = "state"
STATE = "network.tfstate"
# Round-trip times in milliseconds. The first region is the bucket's home.
LINKS = dict(zip(itertools.combinations(REGIONS, 2), (80, 190, 120)))
LOSS_PERCENT = 5
COMMITS = 12
ROUNDS = 10
# A detour starts after five missed heartbeats, so a paused link withholds changes for 20 seconds.
DELAYED_DETOURS = "[replication]\nheartbeat_interval_ms = 5000\n"


def require(program):
    if not shutil.which(program):
        raise Skipped(f"{program} is not installed")


def wan(cluster, *arguments):
    cluster.run("wan", *arguments, "--control", cluster.control)


def start(sandbox, tables="", **bucket_options):
    cluster = sandbox.cluster("applications", tables, regions=REGIONS, partitions=64, over_relay=True)
    for link, round_trip in LINKS.items():
        wan(cluster, "set", *link, "--rtt", round_trip, "--loss", LOSS_PERCENT)
    cluster.nodes[0].s3.create_bucket(Bucket=BUCKET, **bucket_options)
    return cluster


@contextlib.contextmanager
def cut(cluster, links):
    for link in links:
        wan(cluster, "cut", *link)
    try:
        yield
    finally:
        for link in links:
            wan(cluster, "heal", *link)


@contextlib.contextmanager
def paused(node, peer):
    cli(node, "link", "pause", peer.region)
    yield
    cli(node, "link", "resume", peer.region)
    # The digest needs the link, so the next pause starts with a full heartbeat timeout.
    cli(node, "digest", "--wait", "120")


def isolated(cluster, node):
    note(f"isolating {node.region}")
    return cut(cluster, [link for link in LINKS if node.region in link])


@contextlib.contextmanager
def must_fail(description, kind):
    try:
        yield
    except kind:
        return
    raise Failed(f"{description} succeeded")


class Workspace:
    """An OpenTofu directory with the guide's backend block, pointed at one region."""

    def __init__(self, sandbox, node):
        self.node = node
        self.directory = sandbox.directory / node.region
        self.attempts = 0
        self.applied = set()
        self.directory.mkdir()
        backend = re.search(r"```hcl\n(.*?)```", Path("docs/guides/s3-clients.md").read_text(), re.S)[1]
        (self.directory / "backend.tf").write_text(backend.replace("http://127.0.0.1:9101", node.s3_url))
        self.run("init")

    def run(self, verb, *arguments):
        return command("tofu", f"-chdir={self.directory}", verb, "-no-color", *arguments, TF_CLI_CONFIG_FILE=os.devnull)

    def apply(self, lock_seconds=JOB_SECONDS):
        """Adds one resource. `-target` leaves the other resources as they were read from the state."""
        self.attempts += 1
        name = f"{self.node.region}-{self.attempts}"
        (self.directory / "main.tf").write_text(f'resource "terraform_data" "{name}" {{ input = "{os.urandom(200).hex()}" }}')
        self.run("apply", "-auto-approve", f"-lock-timeout={lock_seconds}s", f"-target=terraform_data.{name}")
        self.applied.add(name)

    def contend(self, lock_seconds=JOB_SECONDS):
        """Applies while other workspaces compete for the lock.

        OpenTofu reads the lock file after a 412, and stops waiting if the holder has deleted the
        file in between. Amazon S3 has the same race. Each competitor unlocks once, which bounds the
        reruns. `check_held_lock` verifies that the file is never missing while the lock is held.
        """
        for _ in REGIONS[1:]:
            try:
                return self.apply(lock_seconds)
            except Failed as error:
                if not re.search("NoSuchKey.*acquires a state lock", str(error), re.S):
                    raise
                note(f"the lock was released while {self.node.region} was reading it")
        return self.apply(lock_seconds)


def start_opentofu(sandbox, tables=""):
    require("tofu")
    cluster = start(sandbox, tables)
    return cluster, [Workspace(sandbox, node) for node in cluster.nodes]


def apply_concurrently(workspaces, rounds):
    with ThreadPoolExecutor(len(workspaces)) as pool:
        for _ in range(rounds):
            list(pool.map(Workspace.contend, workspaces))


def read_json(node, key):
    return json.load(node.s3.get_object(Bucket=BUCKET, Key=key)["Body"])


def check_held_lock(cluster):
    """Checks that a region can read the current lock file immediately after a 412."""
    lock = {"Bucket": BUCKET, "Key": "held.tflock"}
    for number, (holder, waiter) in enumerate(itertools.permutations(cluster.nodes, 2)):
        etag = holder.s3.put_object(**lock, Body=str(number), IfNoneMatch="*")["ETag"]
        with must_fail("acquiring a held lock", ClientError):
            waiter.s3.put_object(**lock, IfNoneMatch="*")
        check(read_json(waiter, lock["Key"]) == number, f"{waiter.region} read an earlier lock")
        holder.s3.delete_object(**lock, IfMatch=etag)


def check_state(cluster, workspaces):
    cluster.converge()
    applied = {name for workspace in workspaces for name in workspace.applied}
    for node in cluster.nodes:
        lost = applied - {resource["name"] for resource in read_json(node, STATE)["resources"]}
        check(not lost, f"the state in {node.region} has lost {len(lost)} of {len(applied)} applies: {sorted(lost)}")
    return f"the state has all {len(applied)} successful applies"


@case
def opentofu_loss(sandbox):
    cluster, workspaces = start_opentofu(sandbox)
    apply_concurrently(workspaces, ROUNDS)
    check_held_lock(cluster)
    # A region that is isolated right after its apply may have the only copy of the state. The next
    # apply can then wait or fail, but must not continue from an earlier state.
    workspaces[-1].contend()
    with isolated(cluster, cluster.nodes[-1]), contextlib.suppress(Failed):
        workspaces[0].apply(lock_seconds=0)
    # Once another region has applied, the same partition affects only the isolated region.
    workspaces[0].contend()
    with isolated(cluster, cluster.nodes[-1]):
        apply_concurrently(workspaces[:-1], rounds=1)
        with must_fail("an apply without the home region", Failed):
            workspaces[-1].apply(lock_seconds=0)
    return check_state(cluster, workspaces)


@case
def opentofu_pause(sandbox):
    """Keeps each pause short, so that barriers have to fetch the state before a detour does."""
    cluster, workspaces = start_opentofu(sandbox, DELAYED_DETOURS)
    home, second, third = cluster.nodes
    with paused(third, second):
        check_held_lock(cluster)
    for is_versioned in False, True:
        if is_versioned:
            # With versioning, a delete marker releases the lock (rustfs#1610).
            home.s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
        workspaces[0].apply()
        for writer, reader in itertools.permutations(workspaces[1:]):
            with paused(third, second):
                writer.apply()
                reader.apply()
            with paused(third, second):
                apply_concurrently(workspaces, rounds=1)
    return check_state(cluster, workspaces)


@case
def opentofu_cuts(sandbox):
    cluster, workspaces = start_opentofu(sandbox)
    home = cluster.nodes[0]
    failures = 0
    unlocks = 0
    with ThreadPoolExecutor(len(workspaces)) as pool:
        for _ in range(ROUNDS):
            applies = [pool.submit(workspace.contend, lock_seconds=60) for workspace in workspaces]
            while wait(applies, random.uniform(0, 2)).not_done:
                with cut(cluster, random.sample(list(LINKS), random.choice([1, 1, 2]))):
                    wait(applies, random.uniform(1, 8))
            errors = [apply.exception() for apply in applies if apply.exception()]
            if errors:
                failures += len(errors)
                note(f"an apply failed: {errors[0]}")
                # A lock request with an unknown outcome can leave the lock behind, as on Amazon S3.
                # The guide allows `force-unlock` only after the regions have reconnected.
                cluster.converge()
                with contextlib.suppress(home.s3.exceptions.NoSuchKey):
                    workspaces[0].run("force-unlock", "-force", read_json(home, f"{STATE}.tflock")["ID"])
                    unlocks += 1
    result = check_state(cluster, workspaces)
    for workspace in workspaces:
        check(2 * len(workspace.applied) >= ROUNDS, f"most applies in {workspace.node.region} failed")
    return f"{result}; {failures} failed, and {unlocks} left the lock behind"


def row(number):
    """Returns a table with one row, whose file is too large to be stored inline for odd numbers."""
    import pyarrow

    return pyarrow.table({"number": [number], "padding": [os.urandom(number % 2 * 40_000)]})


def check_rows(node, table, count):
    found = sorted(table["number"].to_pylist())
    check(found == list(range(count)), f"{node.region} returned the rows {found} after {count} commits")


@case
def iceberg(sandbox):
    from pyiceberg.catalog.sql import SqlCatalog

    cluster = start(sandbox)
    home, second, third = cluster.nodes
    shared = {"uri": f"sqlite:///{sandbox.directory}/catalog.db", "warehouse": f"s3://{BUCKET}", "s3.region": "us-east-1"}
    catalogs = {node: SqlCatalog("shared", **shared, **{"s3.endpoint": node.s3_url}) for node in cluster.nodes}

    def table(node):
        return catalogs[node].load_table("shop.sales")

    def hand_over(writer, reader, number):
        table(writer).append(row(number))
        check_rows(reader, table(reader).scan().to_arrow(), number + 1)

    catalogs[home].create_namespace("shop")
    catalogs[home].create_table("shop.sales", row(0).schema)
    for number, (writer, reader) in zip(range(COMMITS), itertools.cycle(itertools.permutations(cluster.nodes, 2))):
        hand_over(writer, reader, number)
    with isolated(cluster, home):
        hand_over(second, third, COMMITS)
        with must_fail("reading a commit from the other side of a partition", OSError):
            table(home)
    # The partition lasts until the nodes have reconnected.
    cluster.converge()
    hand_over(home, third, COMMITS + 1)
    return f"each of {COMMITS + 2} commits was read at once in another region"


@case
def delta(sandbox):
    import deltalake

    cluster = start(sandbox)
    _, second, third = cluster.nodes
    location = f"s3://{BUCKET}/sales"

    def storage(node):
        return {"AWS_ENDPOINT_URL": node.s3_url, "AWS_ALLOW_HTTP": "true", "aws_conditional_put": "etag"}

    def append(node, number):
        deltalake.write_deltalake(location, row(number), mode="append", storage_options=storage(node))

    def read(node):
        return deltalake.DeltaTable(location, storage_options=storage(node)).to_pyarrow_table()

    def create(node):
        # Only one concurrent creation writes version 0, and the other regions must then find the
        # table at once. delta-rs may repeat a rejected creation as a later version with another ID.
        with contextlib.suppress(deltalake.exceptions.DeltaError):
            deltalake.DeltaTable.create(location, row(0).schema, storage_options=storage(node))
        return deltalake.DeltaTable(location, version=0, storage_options=storage(node)).metadata().id

    def append_and_read(index):
        node = cluster.nodes[index]
        for number in range(index, COMMITS - 1, len(cluster.nodes)):
            append(node, number)
            check(number in read(node)["number"].to_pylist(), f"{node.region} cannot read its commit {number}")

    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        table_ids = set(pool.map(create, cluster.nodes))
        check(len(table_ids) == 1, f"the regions created different tables: {table_ids}")
        # A repeated creation changes the metadata, which fails a concurrent append on any store.
        list(pool.map(append_and_read, range(len(cluster.nodes))))
    append(third, COMMITS - 1)
    check_rows(third, read(third), COMMITS)
    with isolated(cluster, third):
        append(second, COMMITS)
        check_rows(third, read(third), COMMITS)
        with must_fail("a commit without the home region", (OSError, deltalake.exceptions.DeltaError)):
            append(third, -1)
    cluster.converge()
    for node in cluster.nodes:
        check_rows(node, read(node), COMMITS + 1)
    return f"the table has all {COMMITS + 1} commits from three regions"


@case
def restic(sandbox):
    """A partitioned backup must not deduplicate against data that the home region is pruning."""
    require("restic")
    strong = {"Tags": [{"Key": "atoll:consistency", "Value": "strong"}]}
    cluster = start(sandbox, CreateBucketConfiguration=strong)
    home, second, third = cluster.nodes
    source = sandbox.file("data", os.urandom(MIB // 8).hex())
    password = sandbox.file("password", "test")

    def at(node):
        return "--no-cache", "--password-file", password, "--repo", f"s3:{node.s3_url}/{BUCKET}"

    command("restic", "init", *at(home))
    output = command("restic", "backup", "--json", source, *at(home))
    snapshot = json.loads(output.splitlines()[-1])["snapshot_id"]
    # This wait sets up the hazard: the isolated region must have the index that the prune replaces.
    cluster.converge()
    with isolated(cluster, third):
        backup = sandbox.spawn("restic", "backup", source, *at(third))
        command("restic", "forget", "--prune", snapshot, *at(second))
        with contextlib.suppress(subprocess.TimeoutExpired):
            backup.wait(15)
    check(backup.wait(JOB_SECONDS) == 0, "the backup did not resume after the partition")
    command("restic", "check", "--read-data", *at(home))
    target = sandbox.directory / "restored"
    command("restic", "restore", "latest", "--target", target, *at(second))
    check(filecmp.cmp(source, next(target.rglob("data")), shallow=False), "the restored file differs")
    return "a backup that started during a partition and a prune was restored"


@case
def rclone(sandbox):
    require("rclone")
    cluster = start(sandbox)
    _, second, third = cluster.nodes

    def run(verb, node, key, *sources):
        remote = f':s3,provider=Other,env_auth=true,endpoint="{node.s3_url}":{BUCKET}/{key}'
        return command("rclone", verb, *sources, remote, RCLONE_CONFIG=os.devnull)

    def upload(node, key):
        run("copyto", node, key, sandbox.file("upload", node.region))

    upload(second, "new")
    check(run("cat", third, "new") == second.region, "a new file is not readable in another region")
    with isolated(cluster, third):
        for node in (second, third):
            upload(node, node.region)
            upload(node, "shared")
    cluster.converge()
    expected = {second.region: second.region, third.region: third.region, "shared": third.region}
    for node, key in itertools.product(cluster.nodes, expected):
        check(run("cat", node, key) == expected[key], f"{key} differs in {node.region}")
    return "both sides of a partition uploaded files, and the later upload of a shared name won"


@case
def round_trips(sandbox):
    """Measures conditional writes on links that are slow enough to make local work negligible."""
    seconds = 0.6
    cluster = start(sandbox)
    for link in LINKS:
        wan(cluster, "set", *link, "--rtt", round(seconds * 1000), "--loss", 0)
    _, other, s3 = (node.s3_once for node in cluster.nodes)
    samples = {}

    def measure(name, operation, **arguments):
        started = time.monotonic()
        try:
            return operation(Bucket=BUCKET, **arguments)
        finally:
            samples.setdefault(name, []).append((time.monotonic() - started) / seconds)

    for number in range(7):
        key = f"lock-{number}"
        etag = measure("create", s3.put_object, Key=key, Body="first", IfNoneMatch="*")["ETag"]
        with must_fail("a second create", ClientError):
            measure("rejected", other.put_object, Key=key, IfNoneMatch="*")
        measure("plain PUT", s3.put_object, Key="data", Body=key)
        measure("swap after a PUT", s3.put_object, Key=key, Body="second", IfMatch=etag)
        measure("unlock", s3.delete_object, Key=key)
        measure("create with chunks", s3.put_object, Key=f"large-{number}", Body=os.urandom(20_000), IfNoneMatch="*")
    medians = {name: statistics.median(values) for name, values in samples.items()}
    result = "WAN round trips: " + ", ".join(f"{name} {median:.1f}" for name, median in medians.items())
    check(max(medians.values()) < 2.5, result)
    return result
