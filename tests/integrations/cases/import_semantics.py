"""Checks the behavior of a bucket while its objects are still in the source (decision 0144).

Most objects are written to the source after the first run, so no job copies them until a repeat.
"""

import json
import os
import random
import time
import urllib.request

from cases.migration import mentions, start, upload_in_parts
from cluster import until
from harness import MIB, case, check, check_equal, note
from minio_source import ROOT, Gate, Minio, atoll, connect, destination, inventory, outcome


def same(found, expected):
    check(found == expected, f"expected {str(expected)[:1000]}, but found {str(found)[:1000]}")


def read(s3, bucket, key, **options):
    response = outcome(s3.get_object, Bucket=bucket, Key=key, **options)
    return response if isinstance(response, int) else response["Body"].read()


def listing(s3, operation, bucket, **options):
    pages = list(s3.get_paginator(operation).paginate(Bucket=bucket, **options))
    fields = ("Key", "Prefix", "VersionId", "IsLatest", "ETag", "LastModified")
    kinds = ("Contents", "Versions", "DeleteMarkers", "CommonPrefixes")
    return {kind: [[entry.get(field) for field in fields] for page in pages for entry in page.get(kind, [])] for kind in kinds}


def listings(old, new, node):
    """A half-imported bucket must list exactly like the completely imported bucket."""
    rng = random.Random(1)
    keys = [f"{directory}{name}" for directory in ("", "a/", "a-/", "a/d/", "gone/") for name in ("x", "x-1", "y")]

    def change(s3, count):
        for key in rng.choices(keys, k=count):
            (s3.delete_object if rng.random() < 0.3 else s3.put_object)(Bucket="tree", Key=key)

    def snapshot(size):
        queries = [{}, {"Delimiter": "/"}, {"Delimiter": "/", "Prefix": "a"}, {"Delimiter": "-", "Prefix": "a/"}]
        operations = ("list_objects", "list_objects_v2", "list_object_versions")
        return {f"{name} {query}": listing(new, name, "tree", MaxKeys=size, **query) for name in operations for query in queries}

    change(old, 30)
    atoll(node, "import", "repeat", "tree")
    change(old, 30)
    for _ in range(20):
        old.put_object(Bucket="tree", Key="a/x")
    same(listing(new, "list_object_versions", "tree"), listing(old, "list_object_versions", "tree"))
    change(new, 6)
    page = new.list_object_versions(Bucket="tree", Prefix="gone/")
    doomed = [{"Key": entry["Key"], "VersionId": entry["VersionId"]} for entry in page["Versions"] + page["DeleteMarkers"]]
    same(new.delete_objects(Bucket="tree", Delete={"Objects": doomed}).get("Errors"), None)
    merged = [snapshot(size) for size in (2, 1000)]
    atoll(node, "import", "finish", "tree")
    same(new.list_object_versions(Bucket="tree", Prefix="gone/").get("Versions"), None)
    for found in merged:
        check_equal("merged listings", found, snapshot(3))


def writes(old, new, node):
    names = "absent match tagged copied itself deleted replaced recreated erased removed newer".split()
    etags = {key: old.put_object(Bucket="plain", Key=key, Body=key, Tagging="from=old")["ETag"] for key in names}
    upload_in_parts(old, "plain", "parts")
    same(read(new, "plain", "parts", PartNumber=2), read(old, "plain", "parts", PartNumber=2))
    check_equal("objects in the source", inventory(new, "plain"), inventory(old, "plain"))
    same(outcome(new.put_object, Bucket="plain", Key="absent", IfNoneMatch="*"), 412)
    new.put_object(Bucket="plain", Key="match", Body="new", IfMatch=etags["match"])
    tags = [{"Key": "from", "Value": "new"}]
    new.put_object_tagging(Bucket="plain", Key="tagged", Tagging={"TagSet": tags})
    new.copy_object(Bucket="plain", Key="copy", CopySource="plain/copied")
    new.copy_object(Bucket="plain", Key="itself", CopySource="plain/itself", MetadataDirective="REPLACE")
    for key in ("replaced", "recreated"):
        new.put_object(Bucket="plain", Key=key, Body="new")
    for key in ("deleted", "recreated"):
        new.delete_object(Bucket="plain", Key=key)
    atoll(node, "erase", "key", "plain", "erased", "--yes")
    same(read(new, "plain", "erased"), 404)
    same(new.list_multipart_uploads(Bucket="plain").get("Uploads"), None)
    atoll(node, "import", "repeat", "plain", "--prune")

    for key in ("replaced", "deleted", "newer"):
        old.put_object(Bucket="plain", Key=key, Body="later")
    for key in ("tagged", "copied"):
        old.delete_object_tagging(Bucket="plain", Key=key)
    old.delete_object(Bucket="plain", Key="removed")
    expected = {"match": b"new", "replaced": b"new", "copy": b"copied", "itself": b"itself", "newer": b"later"}
    expected |= dict.fromkeys(("deleted", "recreated", "erased", "removed"), 404)
    check_equal("before the last run", {key: read(new, "plain", key) for key in expected}, expected)
    atoll(node, "import", "finish", "plain")
    check_equal("after the last run", {key: read(new, "plain", key) for key in expected}, expected)
    same([new.get_object_tagging(Bucket="plain", Key=key)["TagSet"] for key in ("tagged", "copied")], [tags, []])
    same(read(new, "plain", "parts", PartNumber=2), read(old, "plain", "parts", PartNumber=2))


def unusual_keys(old, new, node):
    """MinIO does not list `a/b` while `a` is an object (minio/minio#21366), and rejects some names."""
    for key in ("copied/file", "foo.bar", "foo/item"):
        old.put_object(Bucket="odd", Key=key, Body=key)
    atoll(node, "import", "repeat", "odd", "--prune")
    for key in ("copied", "read/file", "read"):
        old.put_object(Bucket="odd", Key=key, Body=key)
    for key in ("a//b", "a/../b", "./a", "/read"):
        same(read(new, "odd", key), 404)
        new.put_object(Bucket="odd", Key=key, Body=key, IfNoneMatch="*")
    same(read(new, "odd", "read/file"), b"read/file")
    merged = [listing(new, "list_objects_v2", "odd", MaxKeys=size) for size in (1, 1000)]
    same(*merged)
    atoll(node, "import", "finish", "odd")
    for key in ("copied/file", "read/file", "foo.bar", "foo/item", "a//b"):
        same(read(new, "odd", key), key.encode())


def locks(old, new, node):
    def put(key, **options):
        return {"Bucket": "vault", "Key": key, "VersionId": old.put_object(Bucket="vault", Key=key, **options)["VersionId"]}

    late = put("late")
    atoll(node, "import", "repeat", "vault")
    old.put_object_legal_hold(**late, LegalHold={"Status": "ON"})
    held, released = (put(key, ObjectLockLegalHoldStatus="ON") for key in ("held", "released"))
    forged = held | {"VersionId": f"i{0:016}.{held['VersionId']}"}
    same([outcome(new.delete_object, **version) for version in (forged, held, late)], [403] * 3)
    new.put_object_legal_hold(**released, LegalHold={"Status": "OFF"})
    atoll(node, "import", "finish", "vault")
    same(new.delete_object(**released)["VersionId"], released["VersionId"])
    same(outcome(new.head_object, **released), 404)


def lifecycle(old, new, node):
    def versions():
        return len(new.list_object_versions(Bucket="aging").get("Versions", []))

    ids = [old.put_object(Bucket="aging", Key="logs/1")["VersionId"] for _ in range(3)]
    atoll(node, "import", "repeat", "aging")
    new.delete_object(Bucket="aging", Key="logs/1", VersionId=ids[1])
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    new.put_bucket_lifecycle_configuration(Bucket="aging", LifecycleConfiguration={"Rules": [rule]})
    # A lifecycle day lasts one second.
    time.sleep(4)
    same((versions(), read(new, "aging", "logs/1")), (2, b""))
    atoll(node, "import", "finish", "aging")
    until("the imported versions expire", lambda: versions() == 0)
    until("the exclusion is removed", lambda: not new.list_multipart_uploads(Bucket="aging", Delimiter="/").get("CommonPrefixes"))


def quota_and_policy(old, new, node):
    data = os.urandom(3 * MIB)
    old.put_object(Bucket="small", Key="large", Body=data)
    same(outcome(new.delete_bucket, Bucket="small"), 409)
    atoll(node, "namespace", "put", "small", "--quota-bytes", MIB)
    mentions(atoll(node, "import", "repeat", "small", status=1), "quota")
    same(read(new, "small", "large"), data)
    old.put_object(Bucket="small", Key="hidden", Tagging="secret=yes")
    denial = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::small/*"}
    denial["Condition"] = {"StringEquals": {"s3:ExistingObjectTag/secret": "yes"}}
    new.put_bucket_policy(Bucket="small", Policy=json.dumps({"Version": "2012-10-17", "Statement": [denial]}))
    atoll(node, "key", "import", "reader", "--role", "reader")
    same(read(connect(node.s3_url, ("reader", ROOT[1])), "small", "hidden"), 403)


def operator_mistakes(sandbox, minio, node):
    old, new, gate = minio.s3, node.s3, Gate(sandbox, minio.port)
    old.create_bucket(Bucket="busy")
    for key in ("kept", "deleted"):
        old.put_object(Bucket="busy", Key=key)
    start(node, gate.url, "busy", "--prune")
    preflight = {"Origin": "https://example.com", "Access-Control-Request-Method": "PUT"}
    urllib.request.urlopen(urllib.request.Request(f"{node.s3_url}/busy/kept", headers=preflight, method="OPTIONS"), timeout=10).close()

    # New credentials do not end the pruning, and another URL may be another store.
    old.delete_object(Bucket="busy", Key="deleted")
    start(node, gate.url, "busy")
    same(read(new, "busy", "deleted"), 404)
    mentions(start(node, minio.url, "busy", "--prune", status=1), "--moved")

    gate.before_listing = lambda: old.put_object(Bucket="busy", Key=os.urandom(8).hex())
    mentions(atoll(node, "import", "finish", "busy", status=1), "still changing")
    start(node, minio.url, "busy", "--moved")
    old.create_bucket(Bucket="forgotten")
    mentions(atoll(node, "import", "finish", status=1), "forgotten", "never imported")
    same(list(json.loads(atoll(node, "import", "finish", "busy", "--json"))["warnings"]), ["forgotten"])

    old.delete_object(Bucket="busy", Key="kept")
    old.put_bucket_tagging(Bucket="busy", Tagging={"TagSet": [{"Key": "from", "Value": "old"}]})
    mentions(start(node, minio.url, "busy", "--settings", "copy", status=1), "--reimport")
    same(outcome(new.get_bucket_tagging, Bucket="busy"), 404)
    mentions(start(node, minio.url, "busy", "--prune", "--reimport", "--settings", "keep", status=1), "without --prune")
    same(read(new, "busy", "kept"), b"")


@case
def import_semantics(sandbox):
    minio = Minio(sandbox)
    for line in ("old/plain old/small old/odd", "--with-versioning old/tree old/aging", "--with-lock old/vault"):
        minio.mc("mb", *line.split())
    home, other = destination(sandbox, (1, 1), objects=", lifecycle_interval_ms = 1000, lifecycle_day_ms = 1000").nodes
    start(home, minio.url)
    for step in (listings, writes, unusual_keys, locks, lifecycle, quota_and_policy):
        note(step.__name__)
        step(minio.s3, connect(other.s3_url, ROOT), other)
    mentions(start(home, other.s3_url, "plain", "--reimport", "--settings", "keep", status=1), "same bucket")
    mentions(start(home, other.s3_url, "small", "--moved", status=1), "Invalid")
    operator_mistakes(sandbox, minio, other)
    return "a second region read, listed, updated and deleted objects that had not arrived"
