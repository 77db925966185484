"""Uses six S3 clients with only an endpoint and keys, and tampers with Version 2 signatures."""

import base64
import hashlib
import io
import json
import os
import re
import shutil
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import boto3
import httpx
import s3fs
import xxhash
from botocore.config import Config
from botocore.exceptions import ClientError
from cluster import REGIONS, Failed, Skipped, command
from django.conf import settings
from django.core.files.base import ContentFile
from harness import MIB, case, check, cli, note
from storages.backends.s3 import S3Storage

KEY = "dir/a b+ü~(1)&=%41.txt"
CHECKSUMS = {
    "MD5": hashlib.md5,
    "SHA1": hashlib.sha1,
    "SHA512": hashlib.sha512,
    "XXHASH64": xxhash.xxh64,
    "XXHASH3": xxhash.xxh3_64,
    "XXHASH128": xxhash.xxh3_128,
}


class Account:
    """An access key and the endpoint that it is used with."""

    def __init__(self, node, key):
        self.node, self.url, self.key = node, node.s3_url, key
        self.id, self.secret = key.split(".", 1)
        self.s3 = self.client()

    def client(self, service="s3", **options):
        keys = {"aws_access_key_id": self.id, "aws_secret_access_key": self.secret}
        return boto3.client(service, **{"endpoint_url": self.url, **keys, **options})


def administer(cluster, *arguments):
    return cli(cluster.nodes[0], *arguments, "--auth-key", cluster.certificates / "auth.key")


def create_key(cluster, role, *options):
    output = administer(cluster, "key", "create", role, "--role", role, "--wait", *options)
    return re.search(r"\w+\.[\w-]{30,}", output)[0]


def require_keys(cluster):
    """Prepares a cluster that rejects anonymous clients."""
    cluster.certificates.mkdir(mode=0o700)
    cluster.run("key", "init", "--dir", cluster.certificates)
    for node in cluster.nodes:
        # The status of the links requires a key.
        node.is_connected = node.is_ready


def rejected(text, operation, **parameters):
    try:
        operation(**parameters)
    except ClientError as error:
        return check(text in str(error), f"expected {text}, but got {error}")
    raise Failed(f"a request succeeded instead of failing with {text}: {parameters}")


def fetch(status, url, method="GET", **options):
    response = httpx.request(method, url, timeout=60, **options)
    check(response.status_code == status, f"{method} {url}: {response} {response.text[:500]}")
    return response


def presign(s3, operation, bucket, seconds=3600, **parameters):
    return s3.generate_presigned_url(operation, {"Bucket": bucket, "Key": KEY, **parameters}, seconds)


def post_form(status, s3, bucket, content=b"form"):
    form = s3.generate_presigned_post(bucket, KEY, Conditions=[["content-length-range", 1, 9]])
    fetch(status, form["url"], "POST", data=form["fields"], files={"file": content})


def presigned_urls(s3, bucket):
    post_form(204, s3, bucket)
    post_form(400, s3, bucket, b"x" * 10)
    put = presign(s3, "put_object", bucket, ContentType="a/b", Metadata={"A": "b c"}, ACL="private")
    check("AWSAccessKeyId" in put, f"boto3 no longer presigns with Version 2: {put}")
    fetch(200, put, "PUT", content=b"first", headers={"Content-Type": "a/b"})
    fetch(200, put, "PUT", content=b"hello")
    fetch(403, put, "PUT", headers={"Content-Type": "text/html"})
    fetch(403, put, "PUT", headers={"x-amz-copy-source": f"{bucket}/other"})
    for suffix in ("retention", "legal-hold", "acl", "tagging&tagging", "x-amz-tagging=a%3Db"):
        fetch(403, f"{put}&{suffix}", "PUT")
    disposition = 'attachment; filename="a & b.txt"'
    overrides = {"ResponseContentDisposition": disposition, "ResponseContentType": "c/d"}
    get = presign(s3, "get_object", bucket, 365 * 86400, **overrides)
    for url in (get, get.replace("%3B", ";")):
        response = fetch(200, url)
        found = response.content, response.headers["content-disposition"], response.headers["x-amz-meta-a"]
        check(found == (b"hello", disposition, "b c"), f"unexpected download: {found}")
    fetch(403, get, "DELETE")
    fetch(403, get.replace("Expires=", "Expires=1"))
    fetch(403, presign(s3, "get_object", bucket, -5))
    upload = {"UploadId": s3.create_multipart_upload(Bucket=bucket, Key=KEY)["UploadId"]}
    part = fetch(200, presign(s3, "upload_part", bucket, PartNumber=1, **upload), "PUT", content=b"x")
    parts = {"Parts": [{"PartNumber": 1, "ETag": part.headers["etag"]}]}
    s3.complete_multipart_upload(Bucket=bucket, Key=KEY, MultipartUpload=parts, **upload)


def signature_v2(account, bucket):
    presigned_urls(account.s3, bucket)
    statement = {"Effect": "Allow", "Action": "s3:*", "Resource": f"arn:aws:s3:::{bucket}/dir/*"}
    role = {"RoleArn": "arn:aws:iam:::role/any", "RoleSessionName": "test"}
    issued = account.client("sts", region_name="us-east-1").assume_role(Policy=json.dumps({"Statement": statement}), **role)
    version_2 = Config(signature_version="s3", retries={"total_max_attempts": 1})
    temporary = account.client(
        aws_access_key_id=issued["Credentials"]["AccessKeyId"],
        aws_secret_access_key=issued["Credentials"]["SecretAccessKey"],
        aws_session_token=issued["Credentials"]["SessionToken"],
        config=version_2,
    )
    presigned_urls(temporary, bucket)
    fetch(403, presign(temporary, "put_object", bucket, Key="outside"), "PUT")
    rejected("Version 4", account.client("sts", region_name="us-east-1", config=version_2).assume_role, **role)
    rejected("BadDigest", temporary.put_object, Bucket=bucket, Key=KEY, Body=b"a", ChecksumCRC32="AAAAAA==")
    for config in (None, version_2):
        wrong = account.client(aws_secret_access_key="wrong", config=config)
        rejected("check the secret", wrong.list_objects_v2, Bucket=bucket)


def bucket_settings(admin, bucket):
    s3, version_4 = admin.s3, admin.client(config=Config(signature_version="s3v4"))
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": f"arn:aws:s3:::{bucket}/*"}
    for condition, url_status, form_status in (
        ({"s3:signatureversion": "AWS"}, 200, 403),
        ({"s3:authType": "REST-QUERY-STRING"}, 403, 204),
    ):
        policy = {"Statement": deny | {"Condition": {"StringEquals": condition}}}
        s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps(policy))
        fetch(403, presign(s3, "get_object", bucket))
        fetch(url_status, presign(version_4, "get_object", bucket))
        post_form(form_status, s3, bucket)
        post_form(204, version_4, bucket)
    s3.delete_bucket_policy(Bucket=bucket)
    cors = {"CORSRules": [{"AllowedMethods": ["PUT"], "AllowedOrigins": ["*"]}]}
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration=cors)
    preflight = {"Origin": "https://example.org", "Access-Control-Request-Method": "PUT"}
    fetch(200, presign(s3, "put_object", bucket), "OPTIONS", headers=preflight)
    lifecycle = {"Rules": [{"Status": "Enabled", "Expiration": {"Days": 7}}]}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=lifecycle)
    check("Expiration" in s3.head_object(Bucket=bucket, Key=KEY), "a rule without a filter has no effect")


def checksums(s3, name):
    field, target, body = f"Checksum{name}", {"Bucket": "app", "Key": name}, os.urandom(300_000)

    def digest(data):
        return base64.b64encode(CHECKSUMS[name](data).digest()).decode()

    def expect(value, *responses):
        for response in responses:
            found = {key: response[key] for key in response if re.fullmatch("Checksum[A-Z0-9]+", key)}
            check(found == {field: value}, f"expected {field} {value} in {response}")

    def described():
        attributes = s3.get_object_attributes(**target, ObjectAttributes=["Checksum"])
        return s3.head_object(**target, ChecksumMode="ENABLED"), attributes["Checksum"]

    right, wrong = {field: digest(body)}, {field: digest(b"other")}
    rejected("BadDigest", s3.put_object, **target, Body=body, **wrong)
    expect(digest(body), s3.put_object(**target, Body=body, **right), *described())
    expect(digest(body), s3.copy_object(Bucket="app", Key="copy", CopySource=target)["CopyObjectResult"])
    upload = target | {"UploadId": s3.create_multipart_upload(**target, ChecksumAlgorithm=name)["UploadId"]}
    copied = s3.upload_part_copy(**upload, PartNumber=2, CopySource=target)["CopyPartResult"]
    uploaded = s3.upload_part(**upload, PartNumber=1, Body=body, **right)
    expect(digest(body), copied, uploaded, *s3.list_parts(**upload)["Parts"])
    part = {"PartNumber": 1, "ETag": uploaded["ETag"]}
    complete = partial(s3.complete_multipart_upload, **upload)
    rejected("InvalidRequest", complete, MultipartUpload={"Parts": [part]})
    rejected("InvalidPart", complete, MultipartUpload={"Parts": [part | wrong]})
    rejected("BadDigest", complete, MultipartUpload={"Parts": [part | right]}, **wrong)
    composite = digest(CHECKSUMS[name](body).digest()) + "-1"
    expect(composite, complete(MultipartUpload={"Parts": [part | right]}), *described())


def use_boto3(_admin, writer, source):
    writer.s3.upload_file(source / "large", "app", "large")
    writer.s3.copy({"Bucket": "app", "Key": "large"}, "app", "copy")
    writer.s3.download_fileobj("app", "copy", copy := io.BytesIO())
    check(copy.getvalue() == (source / "large").read_bytes(), "boto3 downloaded different data")
    # By default, boto3 retries BadDigest for several seconds.
    once = writer.client(config=Config(retries={"total_max_attempts": 1}))
    for name in CHECKSUMS:
        checksums(once, name)


def use_django(_admin, writer, _source):
    if not settings.configured:
        # Later cases share these settings, and `override_settings` cannot restore an empty key.
        settings.configure(SECRET_KEY="s3-defaults")
    storage = S3Storage(bucket_name="app", endpoint_url=writer.url, access_key=writer.id, secret_key=writer.secret)
    name = storage.save(f"django/{KEY}", ContentFile(b"hello"))
    check(fetch(200, storage.url(name)).content == storage.open(name).read() == b"hello", "wrong content")
    check(storage.size(name) == 5 and storage.listdir("django") == (["dir"], []), "wrong listing")
    with storage.open(name, "wb") as file:
        file.write(b"replaced")
    check(storage.open(name).read() == b"replaced", "wrong content")
    storage.delete(name)
    check(not storage.exists(name), "a deleted file exists")


def use_s3fs(_admin, writer, source):
    files = s3fs.S3FileSystem(endpoint_url=writer.url, key=writer.id, secret=writer.secret)
    files.makedirs("app/s3fs", exist_ok=True)
    files.put(f"{source}/", "app/s3fs", recursive=True)
    check(fetch(200, files.url(f"app/s3fs/{KEY}")).content == b"hello", "wrong content")
    with files.open("app/s3fs/large", "ab") as file:
        file.write(b"end")
    files.mv("app/s3fs/large", "app/s3fs/moved")
    check(files.cat("app/s3fs/moved") == (source / "large").read_bytes() + b"end", "wrong content")
    files.rm("app/s3fs", recursive=True)
    check(not files.exists("app/s3fs"), "a deleted directory exists")


def check_download(source):
    command("diff", "--recursive", source, f"{source}-copy")
    shutil.rmtree(f"{source}-copy")


def use_s3cmd(admin, _writer, source):
    host = admin.url.removeprefix("http://")
    endpoint = (f"--host={host}", f"--host-bucket={host}", "--no-ssl")
    keys = (f"--access_key={admin.id}", f"--secret_key={admin.secret}")
    for options in ((), ("--signature-v2",)):
        s3cmd = partial(command, Path(sys.executable).with_name("s3cmd"), *endpoint, *keys, *options)
        s3cmd("ls")
        s3cmd("mb", "s3://s3cmd")
        s3cmd("sync", f"{source}/", "s3://s3cmd/")
        s3cmd("sync", "s3://s3cmd/", f"{source}-copy/")
        check_download(source)
        check(fetch(200, s3cmd("signurl", f"s3://s3cmd/{KEY}", "+60").strip()).content == b"hello", "wrong content")
        s3cmd("mv", f"s3://s3cmd/{KEY}", "s3://s3cmd/moved")
        s3cmd("expire", "s3://s3cmd", "--expiry-days=7")
        s3cmd("info", "s3://s3cmd/moved")
        if not options:
            s3cmd("info", "s3://s3cmd")
        s3cmd("rb", "--recursive", "--force", "s3://s3cmd")


def use_rclone(_admin, writer, source):
    keys = (f"--s3-access-key-id={writer.id}", f"--s3-secret-access-key={writer.secret}")
    for options in ((), ("--s3-provider=Minio", "--s3-region=us-west-1"), ("--s3-v2-auth",)):
        rclone = partial(command, "rclone", "--retries=1", f"--s3-endpoint={writer.url}", *keys, *options)
        # Copying a single file starts with CreateBucket.
        rclone("copy", source / "large", ":s3:app/rclone")
        rclone("sync", source, ":s3:app/rclone")
        rclone("check", source, ":s3:app/rclone")
        rclone("copy", ":s3:app/rclone", f"{source}-copy")
        check_download(source)
        check(fetch(200, rclone("link", f":s3:app/rclone/{KEY}").strip()).content == b"hello", "wrong content")
        rclone("moveto", f":s3:app/rclone/{KEY}", ":s3:app/rclone/moved")
        rclone("purge", ":s3:app/rclone")


def use_mc(admin, _writer, source):
    mc = partial(command, "timeout", "120", "mc")
    for options in ((), ("--api=S3v2",)):
        mc("alias", "set", *options, "--", "atoll", admin.url, admin.id, admin.secret)
        check("is ready" in mc("ready", "atoll"), "mc reports that the cluster is not ready")
        mc("mb", "--ignore-existing", "atoll/app", "atoll/minio")
        mc("version", "enable", "atoll/minio")
        mc("mirror", source, "atoll/minio")
        mc("mirror", "atoll/minio", f"{source}-copy")
        check_download(source)
        shared = json.loads(mc("share", "download", "--json", f"atoll/minio/{KEY}"))
        check(fetch(200, shared["share"]).content == b"hello", "wrong content")
        mc("mv", f"atoll/minio/{KEY}", "atoll/minio/health/live")
        check(mc("cat", "atoll/minio/health/live") == "hello", "a probe hides an object")
        mc("tag", "set", "atoll/minio/large", "a=b")
        mc("ilm", "rule", "add", "--expire-days=7", "atoll/minio")
        mc("anonymous", "set", "download", "atoll/minio")
        mc("stat", "atoll/minio", "atoll/minio/large")
        mc("rb", "--force", "atoll/minio")


def existing_buckets(cluster, writer):
    def create(*options):
        return Account(writer.node, create_key(cluster, *options)).s3.create_bucket

    for bucket in ("app", "placed"):
        rejected("BucketAlreadyOwnedByYou", writer.s3.create_bucket, Bucket=bucket)
    rejected("AccessDenied", writer.s3.create_bucket, Bucket="missing")
    rejected("AccessDenied", create("writer", "--tenant=other"), Bucket="app")
    rejected("AccessDenied", create("reader", "--tenant=acme"), Bucket="app")
    as_other_admin = create("admin", "--tenant=acme")
    as_other_admin(Bucket="app")
    rejected("BucketAlreadyOwnedByYou", as_other_admin, Bucket="placed")


@case
def s3_defaults(sandbox):
    if not shutil.which("mc") or not shutil.which("rclone"):
        raise Skipped("mc or rclone is not installed")
    sandbox.enter_context(mock.patch.dict(os.environ, HOME=str(sandbox.directory)))
    for name in ("AWS_DEFAULT_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        del os.environ[name]
    # The default session would keep this environment for later cases.
    sandbox.enter_context(mock.patch.object(boto3, "DEFAULT_SESSION", None))

    def prepare(cluster):
        del cluster.nodes[4:]
        require_keys(cluster)

    cluster = sandbox.cluster("defaults", regions=REGIONS[:2], nodes=3, partitions=4, prepare=prepare)
    admin = Account(cluster.nodes[0], create_key(cluster, "admin", "--tenant=acme"))
    writer = Account(cluster.nodes[1], create_key(cluster, "writer", "--tenant=acme"))
    administer(cluster, "placement", "create", "eu", REGIONS[1], "--partitions", 2)
    admin.s3.create_bucket(Bucket="app")
    admin.s3.create_bucket(Bucket="placed", CreateBucketConfiguration={"LocationConstraint": "eu"})
    existing_buckets(cluster, writer)
    for bucket in ("app", "placed"):
        note(f"Signature Version 2 in the bucket {bucket}")
        signature_v2(writer, bucket)
        bucket_settings(admin, bucket)

    source = sandbox.directory / "files"
    (source / "dir").mkdir(parents=True)
    (source / KEY).write_bytes(b"hello")
    (source / "empty").touch()
    (source / "large").write_bytes(os.urandom(17 * MIB))
    for use in (use_boto3, use_django, use_s3fs, use_s3cmd, use_rclone, use_mc):
        note(use.__name__.replace("use_", "using "))
        use(admin, writer, source)

    misdirected = writer.client(endpoint_url=writer.node.url)
    advice = f"S3 port, which is {writer.node.port + 1}"
    rejected(advice, misdirected.list_buckets)
    rejected(advice, misdirected.put_object, Bucket="app", Key="a", Body=bytes(8 * MIB))
    for probe in ("live", "ready", "cluster", "cluster/read"):
        for method in ("GET", "HEAD"):
            fetch(200, f"{admin.url}/minio/health/{probe}", method)
    fetch(412, f"{admin.url}/minio/health/cluster?maintenance=true")
    urls = [presign(writer.s3, "get_object", bucket) for bucket in ("app", "placed")]
    for action, status in (("rotate", 200), ("revoke", 403)):
        administer(cluster, "key", action, writer.id, "--wait")
        for url in urls:
            fetch(status, url)
    return "boto3, django-storages, s3fs, s3cmd, rclone and mc work with their defaults"
