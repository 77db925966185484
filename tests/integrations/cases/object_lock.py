"""Attacks locked versions in three regions, and backs up to a locked bucket with restic."""

import contextlib
import filecmp
import io
import json
import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from unittest import mock

import httpx
from botocore.exceptions import ClientError
from cluster import REGIONS, Failed, Skipped, client, command, until
from harness import MIB, case, check, cli, cli_json, note, request, table
from cases.sse import sign_in

BUCKET = "vault"
DAY = timedelta(days=1)
DENIED, UNAVAILABLE = "AccessDenied", "ServiceUnavailable"


def outcome(operation, **parameters):
    """Returns the error code of an S3 request, or None if it succeeds."""
    try:
        operation(**{"Bucket": BUCKET, **parameters})
    except ClientError as error:
        return error.response["Error"]["Code"]


def rejected(code, operation, **parameters):
    found = outcome(operation, **parameters)
    check(found == code, f"{operation.__name__} {parameters} returned {found}, expected {code}")


def set_default(node, bucket, **retention):
    rule = {"Rule": {"DefaultRetention": retention}} if retention else {}
    node.s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", **rule})


class Scenario:
    def __init__(self, sandbox):
        def prepare(cluster):
            cluster.objects += ", lifecycle_interval_ms = 2000"
            cluster.run("key", "init", "--dir", cluster.certificates)

        backup = table("backup", name="main", target=sandbox.directory / "backup", region=REGIONS[0])
        self.cluster = sandbox.cluster("lock", '\n[auth]\nanonymous = "admin"\n' + backup, regions=REGIONS, partitions=4, prepare=prepare)
        sandbox.enter_context(mock.patch.dict(os.environ, ATOLL_KEY=sign_in(sandbox, self.cluster)))
        self.nodes = self.home, self.west, self.south = self.cluster.nodes
        self.home.s3.create_bucket(Bucket=BUCKET, ObjectLockEnabledForBucket=True)
        # The versions that must survive, with their contents.
        self.protected = []
        # How far the majority of clocks is ahead of the real time.
        self.offset = timedelta()

    def after(self, period):
        return (datetime.now(timezone.utc) + self.offset + period).replace(microsecond=0)

    def compliance(self, period):
        return {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": self.after(period)}

    def put(self, node, key, size=100, is_protected=False, **lock):
        body = os.urandom(size)
        version = {"Key": key, "VersionId": node.s3.put_object(Bucket=BUCKET, Key=key, Body=body, **lock)["VersionId"]}
        if is_protected:
            self.protected.append((version, body))
        return version, body

    def head(self, node, version):
        return node.s3.head_object(Bucket=BUCKET, **version)

    def set_links(self, node, action):
        for peer in self.nodes:
            if peer is not node:
                request(node, "POST", f"/v1/cluster/links/{peer.region}/{action}")

    def restart(self, offsets):
        """Restarts the nodes in `offsets` with wrong clocks."""
        for node, offset in offsets.items():
            node.kill()
            self.cluster.start_node(node, f"--clock-offset-ms={offset // timedelta(milliseconds=1)}")
        for node in self.nodes:
            until(f"{node.name} is connected", node.is_connected)

    def verify(self, step):
        self.cluster.converge()
        for node in self.nodes:
            for version, body in self.protected:
                check(node.s3.get_object(Bucket=BUCKET, **version)["Body"].read() == body, f"{version} differs after {step}")
        for version, _ in self.protected:
            rejected(DENIED, self.south.s3.delete_object, **version, BypassGovernanceRetention=True)
        note(f"{len(self.protected)} locked versions survived {step}")

    def uploads(self):
        s3 = self.west.s3
        set_default(self.west, BUCKET, Mode="COMPLIANCE", Days=10)
        # pgsty/silo#165: a legal hold header must not suppress the default retention.
        source, _ = self.put(self.west, "default", is_protected=True, ObjectLockLegalHoldStatus="OFF")
        s3.upload_fileobj(io.BytesIO(os.urandom(9 * MIB)), BUCKET, "parts")
        for key in "default", "parts":
            found = self.head(self.west, {"Key": key})["ObjectLockRetainUntilDate"]
            check(abs(found - self.after(10 * DAY)) < DAY / 24, f"{key} is retained until {found}")
        set_default(self.west, BUCKET)
        s3.copy_object(Bucket=BUCKET, Key="copy", CopySource={"Bucket": BUCKET, **source})
        check("ObjectLockMode" not in self.head(self.west, {"Key": "copy"}), "a copy inherited the lock")
        s3.copy_object(Bucket=BUCKET, Key="copy", CopySource={"Bucket": BUCKET, **source}, ObjectLockLegalHoldStatus="ON")
        hold = {"x-amz-object-lock-legal-hold": "ON"}
        form = s3.generate_presigned_post(BUCKET, "form", dict(hold), [hold])
        httpx.post(form["url"], data=form["fields"], files={"file": b"form"}).raise_for_status()
        for key in "copy", "form":
            check(self.head(self.west, {"Key": key})["ObjectLockLegalHoldStatus"] == "ON", f"{key} has no legal hold")
        # versity/versitygw#579: a bypass must not defeat a legal hold. It must also keep the retention.
        lock = self.compliance(10 * DAY) | {"ObjectLockMode": "GOVERNANCE", "ObjectLockLegalHoldStatus": "ON"}
        both, _ = self.put(self.west, "both", is_protected=True, **lock)
        rejected(DENIED, s3.delete_object, **both, BypassGovernanceRetention=True)
        check(self.head(self.home, both)["ObjectLockMode"] == "GOVERNANCE", "a rejected delete removed the retention")
        # rustfs/rustfs#4293: an unlocked version must not expose the other versions of its key.
        unlocked, _ = self.put(self.west, "default")
        result = s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [unlocked, source]})
        check([error["VersionId"] for error in result["Errors"]] == [source["VersionId"]], f"wrong result: {result}")
        # The home region rewrites the version, which must keep its tags and its modification time.
        tagged, _ = self.put(self.west, "tagged", MIB, is_protected=True)
        tags, before = [{"Key": "case", "Value": "7"}], self.head(self.west, tagged)["LastModified"]
        s3.put_object_tagging(Bucket=BUCKET, **tagged, Tagging={"TagSet": tags})
        cli(self.west, "object", "lock", f"{BUCKET}/tagged", "--legal-hold", "on")
        check(s3.get_object_tagging(Bucket=BUCKET, **tagged)["TagSet"] == tags, "a lock change removed the tags")
        check(self.head(self.west, tagged)["LastModified"] == before, "a lock change moved the modification time")

    def policies(self):
        s3, resource = self.home.s3, f"arn:aws:s3:::{BUCKET}/*"
        deny = {"Effect": "Deny", "Principal": "*", "Resource": resource}
        too_long = {"NumericGreaterThan": {"s3:object-lock-remaining-retention-days": "30"}}
        statements = [
            deny | {"Action": "s3:PutObjectRetention", "Condition": too_long},
            deny | {"Action": ["s3:BypassGovernanceRetention", "s3:GetObjectRetention"]},
        ]
        s3.put_bucket_policy(Bucket=BUCKET, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))
        rejected(DENIED, s3.put_object, Key="policy", **self.compliance(40 * DAY))
        version, _ = self.put(self.home, "policy", **self.compliance(DAY) | {"ObjectLockMode": "GOVERNANCE"})
        rejected(DENIED, s3.put_object_retention, **version, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": self.after(40 * DAY)})
        rejected(DENIED, s3.delete_object, **version, BypassGovernanceRetention=True)
        check("ObjectLockMode" not in self.head(self.home, version), "HEAD disclosed the retention")
        s3.delete_bucket_policy(Bucket=BUCKET)
        cli(self.home, "object", "lock", f"{BUCKET}/policy", "--no-retention", "--bypass-governance")
        rejected(None, s3.delete_object, **version)

    def races(self):
        """Of a legal hold and a concurrent delete in another region, exactly one succeeds."""
        versions = [self.put(self.home, f"race/{index}") for index in range(12)]
        self.cluster.converge()
        with ThreadPoolExecutor(2) as pool:
            for version, body in versions:
                hold = pool.submit(outcome, self.west.s3.put_object_legal_hold, **version, LegalHold={"Status": "ON"})
                delete = pool.submit(lambda: time.sleep(body[0] / 5000) or outcome(self.south.s3.delete_object, **version))
                check((hold.result() is None) != (delete.result() is None), f"{version}: {hold.result()}, {delete.result()}")
                if hold.result() is None:
                    self.protected.append((version, body))

    def takeover(self):
        version, body = self.put(self.home, "takeover", MIB)
        self.cluster.converge()
        self.set_links(self.south, "pause")
        self.home.s3.put_object_legal_hold(Bucket=BUCKET, **version, LegalHold={"Status": "ON"})
        self.protected.append((version, body))
        isolated, _ = self.put(self.south, "isolated", is_protected=True, **self.compliance(10 * DAY))
        rejected(UNAVAILABLE, self.south.s3_once.delete_object, **version)
        # The home region has not received this version, so the delete cannot remove it.
        outcome(self.home.s3_once.delete_object, **isolated)
        cli(self.south, "namespace", "put", BUCKET, "--home-region", self.south.region, "--force")
        rejected(UNAVAILABLE, self.south.s3_once.delete_object, **version)
        check("Object Lock" in cli(self.south, "namespace", "drop", BUCKET, "--yes", "--force", fails=True), "wrong error")
        self.set_links(self.south, "resume")

    def commands(self):
        check("Object Lock" in cli(self.west, "erase", "namespace", BUCKET, "--yes", fails=True), "wrong error")
        rejected("BucketNotEmpty", self.west.s3.delete_bucket)
        rejected("InvalidBucketState", self.west.s3.put_bucket_versioning, VersioningConfiguration={"Status": "Suspended"})
        version, _ = self.put(self.home, "restored", is_protected=True, **self.compliance(5 * DAY))
        time.sleep(1)
        point, extended = self.after(timedelta()), self.after(20 * DAY)
        time.sleep(1)
        cli(self.home, "object", "lock", f"{BUCKET}/restored", "--mode", "compliance", "--until", f"{extended:%FT%TZ}")
        self.put(self.home, "later", is_protected=True, **self.compliance(10 * DAY))
        restore = ("backup", "restore", "--yes", "--namespace", BUCKET)
        cli(self.home, *restore, "--at", f"{point + timedelta(seconds=1):%FT%TZ}")
        check(self.head(self.home, version)["ObjectLockRetainUntilDate"] == extended, "the restore shortened a retention")
        cli(self.home, *restore, "--into", "restored")
        check(cli_json(self.home, "bucket", "lock", "restored")["object_lock"], "the copy has no Object Lock")
        rejected(DENIED, self.home.s3.delete_object, Bucket="restored", **version)
        cli(self.home, "backup", "restore", "--yes", "--all", "--at", f"{point + timedelta(seconds=1):%FT%TZ}", fails=True)

    def placements(self):
        cli(self.home, "placement", "create", "private", self.west.region, "--partitions", 4)
        location = {"LocationConstraint": "private"}
        self.home.s3.create_bucket(Bucket="placed", CreateBucketConfiguration=location, ObjectLockEnabledForBucket=True)
        set_default(self.home, "placed", Mode="COMPLIANCE", Days=1)
        version = self.home.s3.put_object(Bucket="placed", Key="scan")["VersionId"]
        rejected(DENIED, self.south.s3.delete_object, Bucket="placed", Key="scan", VersionId=version)
        for arguments in ("namespace", "drop", "placed", "--yes", "--force"), ("erase", "key", "placed", "scan", "--yes"):
            output = cli(self.west, *arguments, fails=True)
            check("Object Lock" in output, output)
        cli(self.home, "namespace", "put", "placed", "--placement", "global", fails=True)
        check("Object Lock" in cli(self.home, "region", "evict", self.west.region, "--force", "--yes", fails=True), "wrong error")
        cli(self.home, "placement", "add-region", "private", self.home.region)
        output = cli(self.home, "placement", "remove-region", "private", self.west.region, "--force", "--yes", fails=True)
        check("Object Lock" in output, output)
        cli(self.home, "placement", "remove-region", "private", self.west.region)
        version = {"Bucket": "placed", "Key": "scan", "VersionId": version}
        self.south.s3.head_object(**version)
        rejected(DENIED, self.south.s3.delete_object, **version)

    def tenants(self):
        """A rejected drop or erasure of a tenant leaves its access keys and other data intact."""
        created = cli(self.home, "key", "create", "ada", "--role", "admin", "--tenant", "acme", "--auth-key", self.cluster.certificates / "auth.key")
        s3 = client(self.south.s3_url, attempts=10, key=re.search(r"\w+\.[\w-]{30,}", created)[0])
        until("the access key is accepted", s3.list_buckets)
        cli(self.south, "namespace", "put", "acme/", "--max-retention-days", "30")
        location = {"LocationConstraint": "private"}
        s3.create_bucket(Bucket="records", CreateBucketConfiguration=location, ObjectLockEnabledForBucket=True)
        s3.create_bucket(Bucket="scratch")
        s3.put_object(Bucket="records", Key="a", ObjectLockLegalHoldStatus="ON")
        s3.put_object(Bucket="scratch", Key="a")
        for arguments in ("namespace", "drop", "acme/", "--yes", "--force"), ("erase", "tenant", "acme", "--yes"):
            output = cli(self.south, *arguments, fails=True)
            check("records has Object Lock" in output, output)
        for bucket in "records", "scratch":
            s3.head_object(Bucket=bucket, Key="a")

    def lifecycle(self):
        """noobaa/noobaa-core#9868: noncurrent versions expire only after their locks have ended."""
        ending = [self.put(self.home, "old", **self.compliance(DAY))[0], self.put(self.home, "old")[0]]
        self.put(self.home, "old", is_protected=True, **self.compliance(10 * DAY))
        self.put(self.home, "old")
        rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
        self.home.s3.put_bucket_lifecycle_configuration(Bucket=BUCKET, LifecycleConfiguration={"Rules": [rule]})
        self.offset = 3 * DAY
        self.restart(dict.fromkeys(self.nodes, self.offset))
        for version in ending:
            until(f"{version} has expired", lambda: outcome(self.home.s3.head_object, **version) == "404")
        metric = r"atoll_object_lock_rejections_total\S* [1-9]"
        until("a lock stops an expiration", lambda: re.search(metric, request(self.south, "GET", "/metrics").read().decode()))

    def clocks(self):
        set_default(self.home, BUCKET, Mode="COMPLIANCE", Days=1)
        self.restart({self.west: -30 * DAY})
        version, _ = self.put(self.west, "slow", is_protected=True)
        found = self.head(self.west, version)["ObjectLockRetainUntilDate"]
        check(abs(found - self.after(DAY)) < DAY / 24, f"a slow clock retained a version until {found}")
        # The region with the fast clock has been the home since the takeover.
        self.restart({self.west: self.offset, self.south: 60 * DAY})
        time.sleep(4)

    def eviction(self):
        """The home region is lost directly after it has acknowledged a lock."""
        self.restart(dict.fromkeys(self.nodes, self.offset))
        set_default(self.home, BUCKET)
        version, body = self.put(self.home, "evicted", MIB)
        self.cluster.converge()
        self.set_links(self.west, "pause")
        self.south.s3.put_object_legal_hold(Bucket=BUCKET, **version, LegalHold={"Status": "ON"})
        self.protected.append((version, body))
        self.south.kill()
        self.set_links(self.west, "resume")
        cli(self.west, "region", "evict", self.south.region, "--yes", "--force")
        for version, body in self.protected:
            rejected(DENIED, self.west.s3.delete_object, **version, BypassGovernanceRetention=True)
            check(self.west.s3.get_object(Bucket=BUCKET, **version)["Body"].read() == body, f"{version} differs after the eviction")


@case
def object_lock(sandbox):
    scenario = Scenario(sandbox)
    for step in "uploads", "policies", "races", "takeover", "commands", "placements", "tenants", "lifecycle", "clocks":
        getattr(scenario, step)()
        scenario.verify(step)
    scenario.eviction()
    return f"{len(scenario.protected)} locked versions survived deletes, a takeover, restores, lifecycle rules, wrong clocks and an eviction"


@case
def locked_backups(sandbox):
    """An attacker with the backup's credentials deletes a restic repository."""
    if not shutil.which("restic"):
        raise Skipped("restic is not installed")
    node = sandbox.cluster("restic", partitions=4).nodes[0]
    cli(node, "bucket", "create", BUCKET)
    node.s3.put_object(Bucket=BUCKET, Key="unversioned")
    cli(node, "bucket", "lock", BUCKET, "--enable", "--mode", "compliance", "--days", 30)
    cli(node, "bucket", "lock", BUCKET, "--enable")
    check("compliance, 30 days" in cli(node, "bucket", "lock", BUCKET), "the default retention is not shown")
    rejected("InvalidRequest", node.s3.put_object_legal_hold, Key="unversioned", LegalHold={"Status": "ON"})
    source, target = sandbox.directory / "source", sandbox.directory / "target"
    source.mkdir()
    (source / "data").write_bytes(os.urandom(20 * MIB))

    def restic(*arguments):
        return command("restic", *arguments, "--no-cache", "--repo", f"s3:{node.s3_url}/{BUCKET}/repo", RESTIC_PASSWORD="test")

    def listed(kind):
        page = node.s3.list_object_versions(Bucket=BUCKET, Prefix="repo/")
        return [{"Key": entry["Key"], "VersionId": entry["VersionId"]} for entry in page.get(kind, [])]

    restic("init")
    restic("backup", source)
    versions = listed("Versions")
    result = node.s3.delete_objects(Bucket=BUCKET, Delete={"Objects": versions}, BypassGovernanceRetention=True)
    check(len(result["Errors"]) == len(versions), f"versions were deleted: {result.get('Deleted')}")
    cli(node, "object", "rm", "--recursive", f"{BUCKET}/repo")
    with contextlib.suppress(Failed):
        restic("snapshots")
        raise AssertionError("the repository is still visible")
    markers = [marker for marker in listed("DeleteMarkers") if "/locks/" not in marker["Key"]]
    node.s3.delete_objects(Bucket=BUCKET, Delete={"Objects": markers})
    restic("check", "--read-data")
    restic("restore", "latest", "--target", target)
    check(filecmp.cmp(source / "data", next(target.rglob("data")), shallow=False), "the restored file differs")
    return "restic restored a snapshot after an attempt to delete its repository"
