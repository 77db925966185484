"""Backup and restore cases. The test data is in the namespace `shop` and the bucket `photos`."""

import contextlib
import json
import os
import secrets
import signal
import time
from datetime import datetime, timezone
from functools import partial

import servers
from cluster import REGIONS, TIMEOUT_SECONDS, Failed, Skipped, command, until
from harness import JOB_SECONDS, MIB, case, check, check_equal, cli, cli_json, note, request, table
from workload import History, Load, populate, read_state, write_batch

# Empty, small, chunked and multipart objects.
SIZES = (0, 100, 300_000, 6 * MIB)


def manual_backup(target, **fields):
    """Returns a `[[backup]]` table whose schedule only runs at startup during a test."""
    return table("backup", name="main", target=target, region=REGIONS[0], interval_ms=86_400_000, **fields)


def read_only_backup(target, **fields):
    return table("backup", name="main", target=target, read_only=True, **fields)


def start_source(sandbox, name, tables, **shape):
    """Starts a cluster with an empty bucket, and waits for the first restore points."""
    cluster = sandbox.cluster(name, tables, **shape)
    cluster.create_bucket("photos")

    def is_restorable():
        for backup in cluster.nodes[0].get("/v1/cluster/backups")["backups"]:
            if not backup["restorable"]:
                raise ValueError(backup)
        return True

    until("every backup has a restore point", is_restorable)
    return cluster


def create_point(node, *options):
    """Archives all changes and returns the newest restore point."""
    cli(node, "backup", "create", *options)
    return cli_json(node, "backup", "list")["backups"][0]["restorable"][-1]["through"]


def restore(node, *options):
    return cli_json(node, "backup", "restore", "--yes", *options)


def check_points(node, points):
    """Verifies the backup, restores each point under new names and compares the expected state."""
    cli(node, "backup", "verify")
    for at, expected in points.items():
        suffix = secrets.token_hex(4)
        restore(node, "--namespace", "shop", "--into", f"shop-{suffix}", "--at", at)
        restore(node, "--bucket", "photos", "--into", f"photos-{suffix}", "--at", at)
        check_equal(f"copy as of {at}", read_state(node, f"shop-{suffix}", f"photos-{suffix}"), expected)


def check_everywhere(cluster, subject, expected, *names):
    cluster.converge()
    for node in cluster.nodes:
        check_equal(f"{subject} on {node.name}", read_state(node, *names), expected)


def format_time(seconds):
    return datetime.fromtimestamp(seconds, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


@case
def point_in_time(sandbox):
    targets = {
        "directory": {"target": sandbox.directory / "backup"},
        "minio": {**servers.minio(sandbox), "key_file": sandbox.file("backup.key", secrets.token_hex(32))},
    }
    tables = [table("backup", name=name, region=region, interval_ms=5000, **targets[name]) for name, region in zip(targets, REGIONS)]
    source = start_source(sandbox, "production", "".join(tables), regions=REGIONS, nodes=3)
    node, history, times = source.nodes[0], History(), {}
    steps = [partial(history.write_records, writer) for writer in source.nodes]
    steps += [partial(history.write_objects, writer) for writer in source.nodes[::3]]
    with Load(steps) as load:
        # Each restore needs a snapshot that was taken under load, and part of the log after it.
        for name in targets:
            note(f"backing up to {name} under load")
            load.advance(10)
            cli(node, "backup", "create", name, "--snapshot")
            load.advance(10)
            times[name] = time.time()
        load.advance(10)
    check_everywhere(source, "source data", history.expected(float("inf"), {}))
    for name in targets:
        cli(node, "backup", "create", name)
        cli(node, "backup", "verify", name)
    for node in source.nodes:
        node.kill()
    shapes = ({"regions": ("north", "south"), "partitions": 32}, {"regions": ("west",), "nodes": 3, "partitions": 8})
    for (name, at), shape in zip(times.items(), shapes):
        clone = sandbox.cluster(f"from-{name}", read_only_backup(**targets[name]), **shape)
        restore(clone.nodes[0], "--all", "--at", format_time(at))
        check_everywhere(clone, f"restore to {format_time(at)}", history.expected(at, read_state(clone.nodes[0])))
        clone.stop_and_verify()
    return f"restores from a directory and from MinIO match the history of {sum(load.counts)} writes"


@case
def live_restore(sandbox):
    tables = table("backup", name="main", target=sandbox.directory / "backup", region=REGIONS[0])
    cluster = start_source(sandbox, "production", tables, regions=REGIONS)
    cluster.create_bucket("other-photos")
    (first, second, third), other_names = cluster.nodes, ("other-shop", "other-photos")
    original, other = {}, populate(first, "before", SIZES[:3], *other_names)
    for node in cluster.nodes:
        original |= populate(node, node.name, SIZES)
    time.sleep(History.DRIFT_SECONDS)
    at = time.time()
    cluster.converge()

    note("emptying the bucket and overwriting the namespace")
    for kind, key, _ in original:
        if kind == "object":
            second.s3.delete_object(Bucket="photos", Key=key)
        elif kind == "counter":
            write_batch(third, "shop", key.strip("{}"), 3)
            write_batch(first, "shop", key.strip("{}"), 4)
    populate(second, "mistake", [100])
    other |= populate(third, "after", SIZES[:3], *other_names)
    cluster.converge()
    overwritten = read_state(first)

    note("restoring with --dry-run and --into")
    scopes = [(*scope, "--at", format_time(at)) for scope in (("--namespace", "shop"), ("--bucket", "photos"))]
    planned = [restore(first, *scope, "--dry-run")["rows"] for scope in scopes]
    check_equal("dry run of the bucket", planned[1], {"written": 3 * len(SIZES), "deleted": 1})
    check_points(second, {format_time(at): original})
    check_everywhere(cluster, "data after --dry-run and --into", overwritten)

    note("restoring in place")
    until("the restore point is a minute old", lambda: time.time() >= at + 60)
    for node, scope, plan in zip((first, third), scopes, planned):
        check_equal(f"row counts of {scope[1]} compared with the dry run", restore(node, *scope)["rows"], plan)
    check_everywhere(cluster, "restored data", original)
    check_everywhere(cluster, "unrelated data", other, *other_names)
    cluster.stop_and_verify()
    return f"all regions converged on {len(original)} restored rows, and other namespaces are unchanged"


def kill_during(node, action, is_midway):
    """Starts a job, and kills the node while `is_midway` holds. Returns the job ID."""
    note(f"killing the node during {action}")
    job = json.load(request(node, "POST", f"/v1/cluster/backups/main/{action}"))["id"]
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        # The node is frozen between the check and the kill, so the job cannot finish in between.
        node.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, node.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        if is_midway():
            node.kill()
            return job
        node.process.send_signal(signal.SIGCONT)
        time.sleep(0.01)
    raise Failed(f"the job was never observed midway: {node.get(f'/v1/cluster/backup-jobs/{job}')}")


def restart(cluster, tables):
    cluster.kill_all()
    cluster.tables = tables
    cluster.write_config()
    cluster.start_nodes()


def is_restoring(node):
    """Returns whether the node rejects reads because a restore is incomplete."""
    try:
        request(node, "GET", "/v1/data/shop/registers").close()
    except OSError as error:
        if "from a backup has not finished" not in str(error):
            raise
        return True
    return False


@case
def crashes(sandbox):
    target, retention_seconds, count = sandbox.directory / "backup", 45, 96
    cluster = start_source(sandbox, "production", manual_backup(target))
    node, state, points = cluster.nodes[0], {}, {}

    def add_point(prefix):
        state.update(populate(node, prefix, SIZES[:3]))
        points[create_point(node)] = dict(state)

    def has_unfinished_batch():
        # The index is the last file that is written to a batch.
        return any(not pack.with_name("index").exists() for pack in target.glob("batches/*/000001.pack"))

    def crash_and_resume(action):
        job = kill_during(node, action, has_unfinished_batch)
        cluster.run("backup", "verify", "--config", cluster.config)
        restart(cluster, manual_backup(target))
        cli(node, "backup", "jobs", job)
        check(not has_unfinished_batch(), f"the interrupted batch remains after {action} was resumed")
        check_points(node, points)

    def allocated(directory):
        return sum(file.stat().st_blocks * 512 for file in directory.rglob("*"))

    def backup_size():
        return cli_json(node, "backup", "list")["backups"][0]["size_bytes"]

    add_point("first")
    add_point("second")
    state |= populate(node, "bulk", [MIB] * count)
    crash_and_resume("create")

    note("expiring half of the object data")
    restart(cluster, manual_backup(target, retention_ms=retention_seconds * 1000))
    for index in range(0, count, 2):
        node.s3.delete_object(Bucket="photos", Key=f"bulk/{index}")
        del state["object", f"bulk/{index}", ""]
    create_point(node, "--snapshot")
    time.sleep(retention_seconds)
    points.clear()
    add_point("third")
    add_point("fourth")
    size = backup_size()
    crash_and_resume("prune")
    check(backup_size() < 0.75 * size, f"the resumed prune left {backup_size()} of {size} bytes")
    cluster.stop_and_verify()

    clone = sandbox.cluster("clone", read_only_backup(target))
    node = clone.nodes[0]
    job = kill_during(node, "restore?all=true", lambda: 8 * MIB < allocated(node.data / "chunks") < count // 2 * MIB)
    clone.start_node(node)
    until("the restored cluster serves reads", lambda: node.is_ready() and not is_restoring(node), JOB_SECONDS)
    check_equal("first read after the interrupted restore", read_state(node), state)
    cli(node, "backup", "jobs", job)
    check_points(node, points)
    clone.stop_and_verify()
    return "a backup, a prune and a restore resumed after SIGKILL, and the restore points stayed valid"


def check_error(node, arguments, *causes):
    output = cli(node, "backup", *arguments, fails=True)
    check(all(str(cause) in output for cause in causes), f"the error of `backup {arguments[0]}` does not name {causes}: {output}")


def flip_byte(file):
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 0xFF
    file.write_bytes(data)


@case
def faults(sandbox):
    target, key = sandbox.directory / "backup", sandbox.file("backup.key", secrets.token_hex(32))
    source = start_source(sandbox, "production", manual_backup(target, key_file=key))
    state = populate(source.nodes[0], "data", SIZES)
    create_point(source.nodes[0])
    source.stop_and_verify()
    packs = sorted(target.glob("batches/*/*.pack"))
    snapshot, chunks = packs[0], max(packs, key=os.path.getsize)
    # The copy would replace a corrupt manifest.
    (target / "manifest.copy").unlink()
    for name, file, inject, causes in (
        ("corrupt-manifest", target / "manifest", flip_byte, ("is corrupt", target / "manifest")),
        ("corrupt-snapshot", snapshot, flip_byte, ("is corrupt", snapshot)),
        ("corrupt-chunk", chunks, flip_byte, ("is corrupt", chunks)),
        ("missing-snapshot", snapshot, os.remove, ("is missing", snapshot)),
        ("missing-chunks", chunks, os.remove, ("is missing", chunks)),
        ("wrong-key", key, lambda file: file.write_text(secrets.token_hex(32)), ("a different key",)),
    ):
        intact = file.read_bytes()
        inject(file)
        node = sandbox.cluster(name, read_only_backup(target, key_file=key)).nodes[0]
        check_error(node, ["verify"], *causes)
        check_error(node, ["restore", "--all"], *causes)
        if not is_restoring(node):
            check("no records" in cli(node, "export", "shop", fails=True) and not node.s3.list_buckets().get("Buckets"), "a partial restore is readable")
        file.write_bytes(intact)
        restore(node, "--all")
        check_equal("restore from the repaired backup", read_state(node), state)
        node.kill()
    check_full_target(sandbox)
    return "corrupt and missing files, a wrong key and a full target were reported and recoverable"


def check_full_target(sandbox):
    target, sudo = sandbox.directory / "tmpfs", ("sudo", "-n") if os.getuid() and os.environ.get("CI") == "true" else ()
    target.mkdir()
    try:
        command(*sudo, "mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", target)
    except (Failed, FileNotFoundError):
        raise Skipped("the full target needs permission to mount a tmpfs; the other checks passed") from None
    sandbox.callback(command, *sudo, "umount", target)
    node = start_source(sandbox, "full-target", manual_backup(target)).nodes[0]
    state = populate(node, "small", SIZES)
    points = {create_point(node): dict(state)}
    state |= populate(node, "large", [4 * MIB] * 5)
    check_error(node, ["create"], "No space left", target)
    check_points(node, points)
    command(*sudo, "mount", "-o", "remount,size=128m", target)
    check_points(node, {create_point(node): state})

    note("pruning a target that has no free space at all")
    with contextlib.suppress(OSError):
        (target / "filler").write_bytes(bytes(128 * MIB))
    check_error(node, ["create"], "No space left", target)
    cli(node, "backup", "prune")
