"""Data and credentials that only the previous release creates, and that must work in every phase."""

import json
import os
import re
import urllib.error
import urllib.request
from datetime import datetime, timedelta, timezone

import boto3
from botocore.exceptions import ClientError
from cases.feed import Consumer
from harness import MIB, check, check_equal
from cases.soak_load import call, retry, send
from cases.sse import MODES, read_options
from cases.sso import Browser

BUCKET = "documents"
KEY_POLICY = {"Statement": {"Effect": "Allow", "Action": "atoll:*", "Resource": "arn:atoll:::wiki/public/*"}}
BUCKET_POLICY = {"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{BUCKET}/plain"}}
# Reads whose responses must never change.
PATHS = (
    "wiki/registers/home", "wiki/registers/lease", "wiki/sets/lease", "wiki/maps/lease", "wiki/flags/lease", "wiki/counters/lease",
    "wiki/counters/once", "erased/registers",
)
HEADERS = ("ETag", "Atoll-Version", "Atoll-Expires-At")
S3_READS = (
    ("get_bucket_versioning", BUCKET), ("get_object_lock_configuration", BUCKET), ("get_bucket_policy", BUCKET),
    ("get_bucket_tagging", BUCKET), ("get_bucket_encryption", BUCKET), ("list_object_versions", BUCKET),
    ("get_bucket_lifecycle_configuration", "archive"), ("get_bucket_logging", "photos"),
    ("get_bucket_notification_configuration", "photos"),
)


def fetch(node, url, method="GET", body=None, headers=None):
    """Returns the status, headers and body of the first response that is not a server error."""

    def attempt():
        data = None if body is None else json.dumps(body).encode()
        try:
            response = urllib.request.urlopen(urllib.request.Request(url, data, headers or {}, method=method), timeout=60)
        except urllib.error.HTTPError as error:
            if error.code == 429 or error.code >= 500 and error.code != 507:
                raise OSError(f"{method} {url} returned {error.code}: {error.read().decode()}") from None
            response = error
        with response:
            return response.status, response.headers, response.read()

    return send(node, f"{node.name} responds to {method} {url}", attempt)


def data_request(node, method, path, body=None, headers=None):
    return fetch(node, f"{node.url}/v1/data/{path}", method, body, {"Content-Type": "application/json"} | node.headers | (headers or {}))


def check_status(expected, node, method, path, body=None, headers=None):
    status, _, text = data_request(node, method, path, body, headers)
    check(status == expected, f"{method} {path} on {node.name} returned {status} instead of {expected}: {text}")


def s3_request(node, operation, s3=None, **arguments):
    """Returns the response without its metadata, or the code of a client error."""

    def attempt():
        try:
            response = getattr(s3 or node.s3_once, operation)(**{"Bucket": BUCKET} | arguments)
        except ClientError as error:
            if error.response["ResponseMetadata"]["HTTPStatusCode"] >= 500:
                raise
            return {"Error": error.response["Error"]["Code"]}
        del response["ResponseMetadata"]
        return response | ({"Body": response["Body"].read()} if "Body" in response else {})

    return send(node, f"{node.name} responds to {operation}", attempt)


def contains(found, expected):
    """Compares two responses. The newer response may have additional fields."""
    if isinstance(expected, dict) and isinstance(found, dict):
        return all(contains(found.get(name), value) for name, value in expected.items())
    if isinstance(expected, list) and isinstance(found, list):
        return len(found) == len(expected) and all(map(contains, found, expected))
    return found == expected


class OldState:
    def __init__(self, test):
        """Creates the state through the first node of `test`, which is an `AllFeatures`."""
        self.test, self.first = test, test.first
        self.create_records()
        self.create_objects()
        self.create_credentials()
        test.admin("digest", "--wait", 120)
        self.responses = self.read(self.first)
        check(self.responses["wiki/registers/home"]["status"] == 300, "the register has no siblings")
        check(self.responses["wiki/registers/lease"]["Atoll-Expires-At"], "the register has no TTL")
        errors = {name: found for name, found in self.responses.items() if "Error" in found or found.get("status", 0) >= 400}
        check(not errors, f"the previous release rejected reads: {errors}")

    def create_records(self):
        node, admin = self.first, self.test.admin
        call(node, "PUT", "erased/registers/secret", "value")
        admin("erase", "key", "erased", "secret", "--yes")
        admin("namespace", "put", "wiki", "--conflict-policy", "siblings")
        for draft in "first", "second":
            call(node, "PUT", "wiki/registers/home", draft, {"Atoll-Context": "-"})
        for method, kind, body in (
            ("PUT", "registers", "value"), ("POST", "sets", {"add": ["a"]}), ("POST", "maps", {"set": {"a": 1}}),
            ("PUT", "flags", {"enabled": True}), ("POST", "counters", {"add": 1}),
        ):
            call(node, method, f"wiki/{kind}/lease?ttl_seconds=86400", body)
        self.session = self.add_once(node)[1]["Atoll-Session"]
        call(node, "PUT", "stock/bounded_counters/none", {"value": 5, "floor": 5})
        admin("namespace", "put", "acme/full", "--quota-records", 1)
        call(node.tenant, "PUT", "full/registers/first", "value")
        retry("the quota is enforced", lambda: data_request(node.tenant, "PUT", f"full/registers/{os.urandom(8).hex()}", 1)[0] == 507)

    @staticmethod
    def add_once(node):
        return data_request(node, "POST", "wiki/counters/once", {"add": 1}, {"Idempotency-Key": "once"})

    def create_objects(self):
        s3, self.bodies = self.first.s3, {}
        s3.create_bucket(Bucket=BUCKET, ObjectLockEnabledForBucket=True)
        s3.put_bucket_policy(Bucket=BUCKET, Policy=json.dumps(BUCKET_POLICY))
        s3.put_bucket_tagging(Bucket=BUCKET, Tagging={"TagSet": [{"Key": "team", "Value": "legal"}]})
        rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
        s3.put_bucket_encryption(Bucket=BUCKET, ServerSideEncryptionConfiguration={"Rules": [rule]})
        retention = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": datetime.now(timezone.utc) + timedelta(days=1)}
        # Each key has a version under retention, and a newer version under a legal hold.
        for key, options in MODES.items():
            for lock in retention, {"ObjectLockLegalHoldStatus": "ON"}:
                body = os.urandom(40_000)
                response = s3.put_object(Bucket=BUCKET, Key=key, Body=body, Metadata={"mode": key}, **options, **lock)
                self.bodies[key, response["VersionId"]] = body
        s3.delete_object(Bucket=BUCKET, Key="s3")
        self.upload, self.part = {"Bucket": BUCKET, "Key": "unfinished"}, os.urandom(5 * MIB)
        self.upload["UploadId"] = s3.create_multipart_upload(**self.upload, **MODES["kms"])["UploadId"]
        self.part_etag = s3.upload_part(**self.upload, PartNumber=1, Body=self.part)["ETag"]

    def create_credentials(self):
        test, node = self.test, self.first

        def create_key(*arguments):
            return re.search(r"\w+\.[\w-]{30,}", test.admin("key", "create", *arguments, "--role", "writer", "--wait"))[0]

        self.restricted = create_key("web", "--policy", test.sandbox.file("policy.json", json.dumps(KEY_POLICY)))
        self.revoked = create_key("former")
        test.admin("key", "revoke", self.revoked.split(".")[0], "--wait")
        key_id, secret = os.environ["ATOLL_KEY"].split(".", 1)
        sts = boto3.Session(key_id, secret).client("sts", endpoint_url=node.s3_url)
        keys = sts.assume_role(RoleArn="arn:aws:iam:::role/any", RoleSessionName="job", DurationSeconds=43200)["Credentials"]
        temporary = boto3.Session(keys["AccessKeyId"], keys["SecretAccessKey"], keys["SessionToken"])
        self.temporary = {node: temporary.client("s3", endpoint_url=node.s3_url) for node in test.nodes}
        link = {"bucket": BUCKET, "key": "kms", "seconds": 43200}
        self.link = Browser().send(f"{node.url}/v1/auth/presign", link, token=os.environ["ATOLL_KEY"], expect=200).body["url"]
        self.browser = Browser()
        self.browser.sign_in(f"{node.url}/v1/auth/login?provider=mock", test.provider)

    def start_feed(self):
        """Obtains a cursor that is not used again until the upgrade is finalized."""
        self.feed = Consumer()
        self.feed.read(self.first)

    def read(self, node):
        found = {}
        for path in PATHS:
            status, headers, body = data_request(node, "GET", path)
            found[path] = {"status": status, "body": json.loads(body)} | {name: headers[name] for name in HEADERS if name in headers}
        for operation, bucket in S3_READS:
            found[operation] = s3_request(node, operation, Bucket=bucket)
        found["list_parts"] = s3_request(node, "list_parts", **self.upload)
        return found

    def verify(self, node):
        """Uses the state in the cluster that created it."""
        changed = {name: found for name, found in self.read(node).items() if not contains(found, self.responses[name])}
        check_equal(f"responses of {node.name}", changed, {name: self.responses[name] for name in changed})
        self.verify_restorable(node)
        check_status(200, node, "GET", "wiki/counters/once", headers={"Atoll-Session": self.session})
        check("Body" in s3_request(node, "get_object", self.temporary[node], Key="plain"), f"{node.name} rejected temporary credentials")
        # The session expires within seconds, so this request also uses the refresh token.
        self.browser.send(f"{node.url}/v1/auth/session", expect=200)
        if node.region == self.first.region:
            check(self.add_once(node)[1]["Idempotent-Replayed"], f"{node.name} applied a repeated write")
            check(fetch(self.first, self.link)[2] in self.bodies.values(), "the download link does not work")

    def verify_restorable(self, node):
        """Uses the state that a backup contains."""
        for (key, version), body in self.bodies.items():
            found = s3_request(node, "get_object", Key=key, VersionId=version, **read_options(key))
            check(found.get("Body") == body and found["Metadata"] == {"mode": key}, f"{key} differs on {node.name}: {found.get('Error')}")
        for key, version in list(self.bodies)[:2]:
            found = s3_request(node, "delete_object", Key=key, VersionId=version)
            check(found.get("Error") == "AccessDenied", f"{node.name} did not protect a locked version: {found}")
        for key, expected in ("plain", 200), ("kms", 403):
            check(fetch(node, f"{node.s3_url}/{BUCKET}/{key}")[0] == expected, f"{node.name} does not apply the bucket policy to {key}")
        for status, key, name in (204, self.restricted, "public%2Fa"), (403, self.restricted, "private"), (401, self.revoked, "public%2Fa"):
            check_status(status, node, "PUT", f"wiki/registers/{name}", 1, {"Authorization": f"Bearer {key}"})
        check_status(507, node.tenant, "PUT", "full/registers/second", 1)
        check_status(404, node.tenant, "GET", "wiki/registers/lease")
        check_status(409, node, "POST", "stock/bounded_counters/none", {"add": -1})
        check_status(300, node, "GET", "wiki/registers/home")
        # A restore postpones the expiration by the time for which its write waits.
        responses = data_request(node, "GET", "wiki/registers/lease")[1], self.responses["wiki/registers/lease"]
        found, expected = (datetime.fromisoformat(response["Atoll-Expires-At"]) for response in responses)
        check(abs(found - expected) < timedelta(seconds=30), f"the expiration on {node.name} changed from {expected} to {found}")

    def finish(self, node):
        """Completes the upload, merges the siblings and resumes the feed. `verify` fails afterward."""
        last = s3_request(node, "upload_part", **self.upload, PartNumber=2, Body=b"end")
        parts = [{"PartNumber": 1, "ETag": self.part_etag}, {"PartNumber": 2, "ETag": last["ETag"]}]
        s3_request(node, "complete_multipart_upload", **self.upload, MultipartUpload={"Parts": parts})
        check(s3_request(node, "get_object", Key="unfinished").get("Body") == self.part + b"end", "the completed upload differs")
        call(node, "PUT", "wiki/registers/home", "merged", {"Atoll-Context": self.responses["wiki/registers/home"]["body"]["context"]})
        check(json.loads(call(node, "GET", "wiki/registers/home")) == "merged", "the siblings were not replaced")
        self.feed.read(node)
        check_equal("replica from the previous release's cursor", self.feed.replica, self.test.shop.rows())
