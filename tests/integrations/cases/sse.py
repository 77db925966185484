"""Uses SSE-S3, SSE-KMS and SSE-C in three regions with boto3, the AWS CLI and rclone."""

import base64
import hashlib
import io
import itertools
import os
import re
import secrets
import shutil
import threading
import urllib.request
from unittest import mock

from cases.backups import manual_backup, read_only_backup, restore
from botocore.exceptions import ClientError
from cluster import REGIONS, Failed, Skipped, client, command, until
from cases.console import Console
from harness import MIB, case, check, cli, cli_json

BUCKET, FRAME = "vault", 64 << 10
ENCRYPTION = '\n[encryption]\nkey_file = "{region}.root"\n'
KEY, OTHER_KEY = secrets.token_hex(16), secrets.token_hex(16)
ENCODED_KEY, KEY_MD5 = (base64.b64encode(data).decode() for data in (KEY.encode(), hashlib.md5(KEY.encode()).digest()))


def customer(key=KEY):
    return {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": key}


def kms(name):
    return {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": name}


MODES = {"plain": {}, "s3": {"ServerSideEncryption": "AES256"}, "kms": kms("payroll"), "customer": customer()}


def read_options(mode, prefix=""):
    return {prefix + name: value for name, value in customer().items()} if mode == "customer" else {}


def get(node, key, bucket=BUCKET, **options):
    return node.s3.get_object(Bucket=bucket, Key=key, **options)["Body"].read()


def rejected(code, operation, **options):
    try:
        operation(**{"Bucket": BUCKET, **options})
    except ClientError as error:
        return check(error.response["Error"]["Code"] == code, f"expected {code}, but got {error}")
    raise Failed(f"{operation.__name__} succeeded instead of failing with {code}")


def start(sandbox, name, tables, auth_key=None, **options):
    """Starts a cluster with auth.key, in which anonymous clients are admins."""

    def prepare(cluster):
        cluster.certificates.mkdir()
        cluster.objects += ", access_log_interval_ms = 1000"
        for region in cluster.regions:
            (cluster.certificates / f"{region}.root").write_text(secrets.token_hex(32) + "\n")
        if auth_key:
            shutil.copy(auth_key, cluster.certificates)
        else:
            cluster.run("key", "init", "--dir", cluster.certificates)

    return sandbox.cluster(name, '\n[auth]\nanonymous = "admin"\n' + tables, partitions=4, prepare=prepare, **options)


def sign_in(sandbox, cluster):
    """Creates an access key for all S3 clients except `atoll`, and returns it."""
    created = cli(cluster.nodes[0], "key", "create", "tester", "--role", "admin", "--auth-key", cluster.certificates / "auth.key")
    key = re.search(r"\w+\.[\w-]{30,}", created)[0]
    key_id, secret = key.split(".")
    sandbox.enter_context(mock.patch.dict(os.environ, AWS_ACCESS_KEY_ID=key_id, AWS_SECRET_ACCESS_KEY=secret))
    for node in cluster.nodes:
        node.s3, node.s3_once = (client(node.s3_url, attempts, key) for attempts in (10, 1))
        until(f"{node.name} accepts the access key", node.s3.list_buckets)
    return key


def cli_signed(node, *arguments, **options):
    """Runs a client command with the access key from `sign_in`."""
    with mock.patch.dict(os.environ, ATOLL_KEY="{AWS_ACCESS_KEY_ID}.{AWS_SECRET_ACCESS_KEY}".format_map(os.environ)):
        return cli(node, *arguments, **options)


def upload_parts(nodes, key, parts, mode):
    """Uploads parts with gaps in their numbers through different regions, each part twice."""
    target = {"Bucket": BUCKET, "Key": key}
    target["UploadId"] = nodes[0].s3.create_multipart_upload(**target, **MODES[mode])["UploadId"]
    listed = []
    for index, part in enumerate(parts):
        s3, number = nodes[index % len(nodes)].s3, 3 * index + 1
        tags = [s3.upload_part(**target, PartNumber=number, Body=body, **read_options(mode))["ETag"] for body in (b"x", part)]
        listed.append({"PartNumber": number, "ETag": tags[1]})
    sizes = [part["Size"] for part in nodes[1].s3.list_parts(**target)["Parts"]]
    check(sizes == list(map(len, parts)), f"ListParts reports the sizes {sizes}")
    # As in S3, an upload without checksums is completed without the customer's key.
    tags = {node.s3.complete_multipart_upload(**target, MultipartUpload={"Parts": listed})["ETag"] for node in nodes[:2]}
    check(len(tags) == 1, "repeating the completion changed the entity tag")


def check_data_path(cluster):
    first, second, third = cluster.nodes
    parts = [os.urandom(size) for size in (5 * MIB + 1, 5 * MIB + FRAME, 7)]
    objects = {f"{size}": os.urandom(size) for size in (0, 1, 16_380, FRAME, FRAME + 1, MIB + 5)}
    for mode in ("kms", "customer"):
        for name, data in objects.items():
            response = first.s3.put_object(Bucket=BUCKET, Key=f"{mode}/{name}", Body=data, **MODES[mode])
            check(hashlib.md5(data).hexdigest() not in response["ETag"], "the entity tag is the MD5 of the plaintext")
        upload_parts(cluster.nodes, f"{mode}/parts", parts, mode)
    whole = objects["parts"] = b"".join(parts)
    cluster.converge()
    for mode in ("kms", "customer"):
        options = read_options(mode)
        listed = {entry["Key"]: entry["Size"] for entry in third.s3.list_objects_v2(Bucket=BUCKET, Prefix=mode)["Contents"]}
        for name, data in objects.items():
            check(get(third, f"{mode}/{name}", **options) == data, f"{mode}/{name} differs")
            check(listed[f"{mode}/{name}"] == len(data), f"{mode}/{name} is listed with the wrong size")
        # Part reads and large offsets on a replica (pgsty/silo#119, minio/minio#5576).
        for number, part in enumerate(parts, 1):
            check(get(second, f"{mode}/parts", PartNumber=number, **options) == part, f"part {number} differs")
        for start_at in (0, FRAME - 1, MIB - 300, 5 * MIB, 5 * MIB + 1, len(whole) - 9):
            for length in (1, FRAME + 2):
                found = get(second, f"{mode}/parts", Range=f"bytes={start_at}-{start_at + length - 1}", **options)
                check(found == whole[start_at:][:length], f"{length} bytes at {start_at} differ")
        third.s3.upload_fileobj(io.BytesIO(whole), BUCKET, f"{mode}/sums", {**MODES[mode], "ChecksumAlgorithm": "SHA256"})
        # botocore does not encode the key for this operation.
        options = options and {**customer(ENCODED_KEY), "SSECustomerKeyMD5": KEY_MD5}
        attributes = third.s3.get_object_attributes(Bucket=BUCKET, Key=f"{mode}/sums", ObjectAttributes=["ObjectParts"], **options)
        expected = base64.b64encode(hashlib.sha256(whole[: 8 * MIB]).digest()).decode()
        check(attributes["ObjectParts"]["Parts"][0]["ChecksumSHA256"] == expected, "the checksum of a part differs")
    rejected("InvalidRequest", third.s3.get_object, Key="customer/1")
    rejected("InvalidArgument", third.s3.get_object, Key="customer/1", **customer(OTHER_KEY))
    rejected("KMS.NotFoundException", third.s3.put_object, Key="x", **kms("missing"))
    output = cli(third, "object", "get", f"{BUCKET}/customer/1", "-", "--auth-key", cluster.certificates / "auth.key", fails=True)
    check("400" in output or "customer-provided key" in output, f"the CLI failed for another reason: {output}")


def check_copies(cluster):
    first, second, _ = cluster.nodes
    data = os.urandom(3 * FRAME + 5)
    for mode, options in MODES.items():
        first.s3.put_object(Bucket=BUCKET, Key=f"source/{mode}", Body=data, **options)
    cluster.converge()
    for source, mode in itertools.product(MODES, MODES):
        target = {"Bucket": BUCKET, "Key": f"copy/{source}-{mode}"}
        origin = {"CopySource": f"{BUCKET}/source/{source}", **read_options(source, "CopySource")}
        second.s3.copy_object(**target, **origin, **MODES[mode])
        response = second.s3.get_object(**target, **read_options(mode))
        check(response["Body"].read() == data, f"the copy from {source} to {mode} differs")
        check(response.get("ServerSideEncryption") == MODES[mode].get("ServerSideEncryption"), "the copy has the wrong mode")
        check((hashlib.md5(data).hexdigest() in response["ETag"]) == (mode in ("plain", "s3")), "wrong kind of entity tag")
        # A range that starts within a frame (seaweedfs/seaweedfs#10971).
        upload = {**target, "UploadId": second.s3.create_multipart_upload(**target, **MODES[mode])["UploadId"]}
        part = second.s3.upload_part_copy(**upload, **origin, **read_options(mode), PartNumber=1, CopySourceRange="bytes=70000-140000")
        second.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]})
        check(get(second, target["Key"], **read_options(mode)) == data[70_000:140_001], f"the part from {source} to {mode} differs")
    # A missing or superfluous source key must not produce a corrupt copy (minio/minio#6671).
    source_key = read_options("customer", "CopySource")
    rejected("InvalidRequest", second.s3.copy_object, Key="x", CopySource=f"{BUCKET}/source/customer")
    rejected("InvalidRequest", second.s3.copy_object, Key="x", CopySource=f"{BUCKET}/source/plain", **source_key)
    second.s3.copy_object(Bucket=BUCKET, Key="source/customer", CopySource=f"{BUCKET}/source/customer", **source_key, **customer(OTHER_KEY))
    check(get(second, "source/customer", **customer(OTHER_KEY)) == data, "the object differs after changing its key")
    rejected("InvalidArgument", second.s3.get_object, Key="source/customer", **customer())


def check_policy(node):
    """A policy that requires one key accepts every spelling of it, also for the parts of an upload."""
    condition = '{"StringNotEquals": {"s3:x-amz-server-side-encryption-aws-kms-key-id": "arn:aws:kms:us-east-1:1:key/payroll"}}'
    statement = f'{{"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::{BUCKET}/*", "Condition": {condition}}}'
    node.s3.put_bucket_policy(Bucket=BUCKET, Policy=f'{{"Version": "2012-10-17", "Statement": [{statement}]}}')
    rejected("AccessDenied", node.s3.put_object, Key="x", **kms("default"))
    node.s3.upload_fileobj(io.BytesIO(bytes(8 * MIB)), BUCKET, "allowed", kms("alias/payroll"))
    node.s3.delete_bucket_policy(Bucket=BUCKET)


def check_tools(sandbox, cluster):
    first, second, third = cluster.nodes
    files = sandbox.directory / "files"
    files.mkdir()
    contents = {"small": os.urandom(1000), "large": os.urandom(9 * MIB)}
    for name, data in contents.items():
        (files / name).write_bytes(data)

    def aws(node, *arguments):
        command("aws", "s3", "cp", "--quiet", "--recursive", "--endpoint-url", node.s3_url, *arguments)

    def rclone(node, options, *arguments):
        flags = ["--s3-provider=Other", "--s3-env-auth", f"--s3-endpoint={node.s3_url}", "--s3-upload-cutoff=5M"]
        command("rclone", *arguments, *flags, *options, "--retries=1", "--config=", AWS_CA_BUNDLE="")

    modes = {
        "s3": (["--sse", "AES256"], ["--s3-server-side-encryption=AES256"]),
        "kms": (["--sse", "aws:kms", "--sse-kms-key-id", "payroll"], ["--s3-server-side-encryption=aws:kms", "--s3-sse-kms-key-id=payroll"]),
        "customer": (["--sse-c", "AES256", "--sse-c-key", KEY], ["--s3-sse-customer-algorithm=AES256", f"--s3-sse-customer-key={KEY}"]),
    }
    for mode, (aws_options, rclone_options) in modes.items():
        aws(first, files, f"s3://{BUCKET}/aws/{mode}", *aws_options)
        rclone(first, rclone_options, "copy", files, f":s3:{BUCKET}/rclone/{mode}")
        cluster.converge()
        source = ["--sse-c-copy-source", "AES256", "--sse-c-copy-source-key", KEY] if mode == "customer" else []
        aws(second, f"s3://{BUCKET}/rclone/{mode}", f"s3://{BUCKET}/aws-copy/{mode}", *aws_options, *source)
        rclone(third, rclone_options, "copy", f":s3:{BUCKET}/aws/{mode}", f":s3:{BUCKET}/rclone-copy/{mode}")
        aws(second, f"s3://{BUCKET}/aws-copy/{mode}", sandbox.directory / f"aws-{mode}", *aws_options)
        rclone(third, rclone_options, "copy", f":s3:{BUCKET}/rclone-copy/{mode}", sandbox.directory / f"rclone-{mode}")
        for tool, (name, data) in itertools.product(("aws", "rclone"), contents.items()):
            check((sandbox.directory / f"{tool}-{mode}" / name).read_bytes() == data, f"{tool} with {mode}: {name} differs")
    # rclone has no options for a bucket default, and must not compare the entity tag with an MD5.
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms"}}
    first.s3.put_bucket_encryption(Bucket=BUCKET, ServerSideEncryptionConfiguration={"Rules": [rule]})
    rclone(second, [], "copy", files, f":s3:{BUCKET}/default")
    rclone(second, [], "check", files, f":s3:{BUCKET}/default")
    check(second.s3.head_object(Bucket=BUCKET, Key="default/large")["SSEKMSKeyId"] == "default", "the default key was not used")
    # boto3 cannot parse a response with a control character, so the test reads it from a presigned URL.
    key_id = "arn:aws:kms:a\x01:1:key/default"
    rule["ApplyServerSideEncryptionByDefault"]["KMSMasterKeyID"] = key_id
    first.s3.put_bucket_encryption(Bucket=BUCKET, ServerSideEncryptionConfiguration={"Rules": [rule]})
    with urllib.request.urlopen(first.s3.generate_presigned_url("get_bucket_encryption", {"Bucket": BUCKET})) as response:
        check(key_id.encode() in response.read(), "the key ID was not returned unchanged")
    first.s3.delete_bucket_encryption(Bucket=BUCKET)


def check_keys(sandbox, cluster):
    """Creates one key in two partitioned regions, then disables, reseals, backs up and destroys it."""
    first, second, third = nodes = cluster.nodes

    def set_links(action):
        for node, other in itertools.permutations(nodes, 2):
            cli(node, "link", action, other.region)

    set_links("pause")
    for node in (first, second):
        cli(node, "kms", "create", "shared")
        node.s3.put_object(Bucket=BUCKET, Key=node.region, Body=node.region, **kms("shared"))
    set_links("resume")
    cluster.converge()
    check(sum(key["name"] == "shared" for key in cli_json(third, "kms", "list")["keys"]) == 2, "the creations were not concurrent")
    cli(third, "kms", "disable", "shared")
    for node in nodes:
        rejected("KMS.DisabledException", node.s3.get_object, Key=first.region)
    check("is disabled" in cli_signed(first, "object", "get", f"{BUCKET}/{first.region}", "-", fails=True), "the CLI hides the reason")
    cli(first, "kms", "enable", "shared")
    # Replace auth.key completely.
    auth_key = cluster.certificates / "auth.key"
    cluster.run("key", "init", "--add", "--dir", cluster.certificates)
    for node in nodes:
        cli(node, "config", "reload")
    # A reload closes the node's links, and the reseal must wait until they are up again.
    cli(third, "link", "pause", first.region)
    resuming = threading.Timer(3.5, cli, (third, "link", "resume", first.region))
    resuming.start()
    cli(first, "kms", "reseal")
    resuming.join()
    cluster.converge()
    auth_key.write_text(auth_key.read_text().splitlines()[-1] + "\n")
    for node in nodes:
        cli(node, "config", "reload")
    sign_in(sandbox, cluster)
    for node, writer in itertools.product(nodes, (first, second)):
        until(f"{node.name} is connected", node.is_connected)
        check(get(node, writer.region) == writer.region.encode(), f"{node.name} cannot read the object of {writer.name}")
    cli(first, "backup", "create")
    at = cli_json(first, "backup", "list")["backups"][0]["restorable"][-1]["through"]
    cli(second, "kms", "destroy", "shared", "--yes")
    cli(third, "kms", "create", "shared")
    restore(first, "--namespace", BUCKET, "--prefix", first.region, "--at", at)
    for node, writer in itertools.product(nodes, (first, second)):
        rejected("KMS.KMSInvalidStateException", node.s3.get_object, Key=writer.region)
    return at


def check_with_other_features(cluster):
    """Uses SSE-KMS in a placement, for access logs, and for a locked version."""
    first, second, third = cluster.nodes
    default = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": "payroll"}}]}
    cluster.create_bucket("logs")
    cluster.create_bucket("logged")
    first.s3.put_bucket_encryption(Bucket="logs", ServerSideEncryptionConfiguration=default)
    cli_signed(first, "bucket", "logging", "logged", "--target", "logs", "--grant")
    first.s3.put_object(Bucket="logged", Key="entry")
    log = until("a log is delivered", lambda: third.s3.list_objects_v2(Bucket="logs").get("Contents"), 60)[0]["Key"]
    check(b" logged " in get(third, log, "logs"), "the log is unreadable")
    check(third.s3.head_object(Bucket="logs", Key=log).get("SSEKMSKeyId") == "payroll", "the log ignores the bucket default")
    cli_signed(first, "bucket", "logging", "logged", "--disable")

    cli(first, "placement", "create", "private", second.region, "--partitions", 4)
    location = {"LocationConstraint": "private"}
    first.s3.create_bucket(Bucket="placed", CreateBucketConfiguration=location, ObjectLockEnabledForBucket=True)
    body, versions = os.urandom(3 * FRAME), []
    for mode in "kms", "customer":
        version = {"Bucket": "placed", "Key": mode}
        version["VersionId"] = first.s3.put_object(**version, Body=body, **MODES[mode])["VersionId"]
        third.s3.put_object_legal_hold(**version, LegalHold={"Status": "ON"})
        rejected("AccessDenied", second.s3.delete_object, **version)
        versions.append(version)
    output = cli(third, "kms", "destroy", "payroll", "--yes", fails=True)
    check("placed has Object Lock" in output, output)
    for version in versions:
        check(get(third, version["Key"], "placed", **read_options(version["Key"])) == body, f"{version} differs")
        third.s3.put_object_legal_hold(**version, LegalHold={"Status": "OFF"})
        third.s3.delete_object(**version)
    third.s3.delete_bucket(Bucket="placed")


def check_console(sandbox, node):
    console = Console(sandbox, f"{node.url}/console")
    console.open("access", tab="encryption_keys")
    console.submit("Create KMS key", name="from-console")
    console.shows("from-console")
    console.audit("KMS keys")
    check(not console.errors, f"the console reported errors: {console.errors}")
    console.open("buckets", bucket=BUCKET, key="customer/1")
    console.shows("This object cannot be displayed")


def check_without_encryption_at_rest(sandbox):
    """SSE-C alone keeps the plaintext, its checksum and the key out of all files and logs."""
    with mock.patch.dict(os.environ, RUST_LOG="atoll=trace"):
        cluster = start(sandbox, "unencrypted", "\n[audit]\ndata = true\n", regions=REGIONS[:2])
    first, second = cluster.nodes
    sign_in(sandbox, cluster)
    cluster.create_bucket(BUCKET)
    rejected("NotImplemented", first.s3.put_object, Key="x", **MODES["s3"])
    rejected("NotImplemented", first.s3.put_object, Key="x", **MODES["kms"])
    secret, public = os.urandom(32), os.urandom(32)
    for name, marker, options in (("secret", secret, customer()), ("public", public, {})):
        for count in (1, 10_000):
            first.s3.put_object(Bucket=BUCKET, Key=f"{name}{count}", Body=marker * count, ChecksumAlgorithm="SHA256", **options)
    cluster.converge()
    encoded, digest = ENCODED_KEY.encode(), KEY_MD5.encode()
    prefix = "x-amz-server-side-encryption-customer-"
    headers = {prefix + "algorithm": "AES256", prefix + "key": encoded, prefix + "key-md5": digest}
    url = second.s3.generate_presigned_url("get_object", {"Bucket": BUCKET, "Key": "secret1", **customer()})
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers)) as response:
        check(response.read() == secret, "the presigned URL returned other data")
    cluster.stop_and_verify()
    stored = b"".join(file.read_bytes() for file in cluster.directory.rglob("*") if file.is_file())
    check(public in stored, "the search does not find unencrypted data")
    forbidden = {"plaintext": secret, "key": KEY.encode(), "encoded key": encoded[:40], "key's MD5": digest[:20]}
    forbidden["checksum"] = base64.b64encode(hashlib.sha256(secret).digest())
    for name, needle in forbidden.items():
        check(needle not in stored, f"the {name} is in a node's files")


@case
def sse(sandbox):
    if not (shutil.which("aws") and shutil.which("rclone")):
        raise Skipped("the AWS CLI or rclone is not installed")
    target, key_file = sandbox.directory / "backup", sandbox.file("backup.key", secrets.token_hex(32))
    cluster = start(sandbox, "encrypted", ENCRYPTION + manual_backup(target, key_file=key_file), regions=REGIONS)
    sign_in(sandbox, cluster)
    cluster.create_bucket(BUCKET)
    first = cluster.nodes[0]
    cli(first, "kms", "create", "payroll")
    check_data_path(cluster)
    check_copies(cluster)
    check_policy(first)
    check_tools(sandbox, cluster)
    at = check_keys(sandbox, cluster)
    check_with_other_features(cluster)
    check_console(sandbox, first)
    expected = {mode: get(first, f"{mode}/parts", **read_options(mode)) for mode in ("kms", "customer")}
    cluster.kill_all()
    tables = ENCRYPTION + read_only_backup(target, key_file=key_file)
    clone = start(sandbox, "clone", tables, auth_key=cluster.certificates / "auth.key", nodes=3)
    restore(clone.nodes[0], "--all", "--skip-access-keys", "--at", at)
    sign_in(sandbox, clone)
    for mode, data in expected.items():
        check(get(clone.nodes[1], f"{mode}/parts", **read_options(mode)) == data, f"the restored {mode} object differs")
    # A backup from before the destruction still contains the key.
    check(get(clone.nodes[2], first.region) == first.region.encode(), "the restored key differs")
    clone.kill_all()
    check_without_encryption_at_rest(sandbox)
    return "three clients use all modes across regions, and no file contains SSE-C plaintext or keys"
