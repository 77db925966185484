"""A MinIO server to migrate from, and helpers that compare it with Atoll through boto3."""

import base64
import contextlib
import hashlib
import os
import shutil
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError
from cluster import REGIONS, Skipped, command, until
from harness import JOB_SECONDS, check
from servers import reserve_port

ROOT = ("minioadmin", "minioadmin")

COMPARED_FIELDS = """ETag LastModified ContentLength ContentType ContentEncoding ContentLanguage ContentDisposition
    CacheControl ExpiresString Metadata ObjectLockMode ObjectLockRetainUntilDate ObjectLockLegalHoldStatus
    ServerSideEncryption""".split()


def connect(url, key, service="s3", attempts=1, **options):
    """Returns a client for `key`, which is an ID and a secret."""
    config = Config(retries={"mode": "standard", "total_max_attempts": attempts}, max_pool_connections=16)
    options = {"aws_access_key_id": key[0], "aws_secret_access_key": key[1], "region_name": "us-east-1", **options}
    return boto3.client(service, endpoint_url=url, config=config, **options)


def parallel(function, items):
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(function, items))


def outcome(function, **arguments):
    """Returns the response, or the HTTP status of an error."""
    try:
        return function(**arguments)
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


class Minio:
    def __init__(self, sandbox, tls=False, region="us-east-1"):
        if not shutil.which("mc"):
            raise Skipped("mc is not installed")
        self.sandbox, self.region, self.port = sandbox, region, reserve_port(sandbox)
        self.home = sandbox.directory / f"minio-{self.port}"
        self.home.mkdir()
        self.data, self.certificate = self.home / "data", self.home / "public.crt"
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.port}"
        if tls:
            options = "req -x509 -newkey rsa:2048 -nodes -subj /CN=minio -addext subjectAltName=IP:127.0.0.1".split()
            command("openssl", *options, "-keyout", self.home / "private.key", "-out", self.certificate)
        self.s3 = connect(self.url, ROOT, region_name=region, verify=str(self.certificate) if tls else None)
        self.start()
        self.mc("alias", "set", "old", self.url, *ROOT)

    def start(self):
        env = dict(os.environ, HOME=self.home, MINIO_BROWSER="off", MINIO_UPDATE="off", MINIO_SITE_REGION=self.region)
        env["MINIO_KMS_SECRET_KEY"] = "main:" + base64.b64encode(bytes(32)).decode()
        arguments = ["server", "--address", f"127.0.0.1:{self.port}", "--certs-dir", self.home, self.data]
        self.process = self.sandbox.spawn("minio", *arguments, env=env)
        until("MinIO is ready", self.s3.list_buckets)

    def stop(self):
        self.process.kill()
        self.process.wait()

    def mc(self, *arguments):
        return command("mc", *arguments, MC_CONFIG_DIR=self.home / "mc", MC_INSECURE="true")

    def export_iam(self):
        path = self.home / "iam.zip"
        self.mc("admin", "cluster", "iam", "export", "old", "--output", path)
        return path


class Gate:
    """A TCP proxy that holds downloads of objects named `gate`, and can corrupt a marker in responses."""

    MARKER = b"intact-marker"

    def __init__(self, sandbox, port):
        self.reached, self.opened, self.corrupts = threading.Event(), threading.Event(), False
        self.before_listing = lambda: None
        listener = sandbox.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        threading.Thread(target=self.accept, args=(listener, port), daemon=True).start()

    def accept(self, listener, port):
        while listener.fileno() >= 0:
            with contextlib.suppress(OSError):
                ends = (listener.accept()[0], socket.create_connection(("127.0.0.1", port)))
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=self.forward, args=pair, daemon=True).start()

    def forward(self, sender, receiver):
        with contextlib.suppress(OSError):
            receiver.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := sender.recv(1 << 18):
                if data.startswith(b"GET ") and b"/gate?versionId" in data:
                    self.reached.set()
                    self.opened.wait()
                if data.startswith(b"GET ") and b"&versions" in data:
                    self.before_listing()
                receiver.sendall(data.replace(self.MARKER, self.MARKER.upper()) if self.corrupts else data)
        with contextlib.suppress(OSError):
            receiver.shutdown(socket.SHUT_RDWR)


def atoll(node, *arguments, stdin=ROOT[1], status=0):
    """Runs a command as the operator. Returns stdout, followed by stderr unless --json is given."""
    options = ["--endpoint", node.url, "--auth-key", node.data.parent / "certs" / "auth.key"]
    line = [node.process.args[0], *map(str, arguments), *options]
    result = subprocess.run(line, input=stdin + "\n", capture_output=True, text=True, timeout=JOB_SECONDS)
    output = result.stdout + result.stderr
    check(result.returncode == status, f"atoll {arguments} exited with status {result.returncode}:\n{output[-3000:]}")
    return result.stdout if "--json" in arguments else output


def destination(sandbox, sizes=(1,), partitions=4, objects="", encrypted=False):
    """Starts an authenticated cluster with the given nodes per region, and imports the root key."""

    def prepare(cluster):
        cluster.nodes = [node for region, size in zip(REGIONS, sizes) for node in cluster.nodes_of(region)[:size]]
        cluster.objects += objects
        cluster.run("key", "init", "--dir", cluster.certificates)
        if encrypted:
            key_file = sandbox.file("root.key", os.urandom(32).hex())
            key_file.chmod(0o600)
            cluster.tables = f'\n[encryption]\nkey_file = "{key_file}"\n'
        for node in cluster.nodes:
            # The status of the links requires a key.
            node.is_connected = node.is_ready
            node.headers = {"Authorization": "Bearer " + ".".join(ROOT)}
            node.s3 = connect(node.s3_url, ROOT, attempts=5)

    cluster = sandbox.cluster("new", regions=REGIONS[: len(sizes)], nodes=max(sizes), partitions=partitions, prepare=prepare)
    atoll(cluster.nodes[0], "key", "import", ROOT[0], "--role", "admin")
    return cluster


def inventory(s3, bucket, prefix=""):
    """Returns the order, content and attributes of every version and delete marker."""
    listed, counts = {}, {}
    for page in s3.get_paginator("list_object_versions").paginate(Bucket=bucket, Prefix=prefix):
        for kind in ("Versions", "DeleteMarkers"):
            for entry in page.get(kind, []):
                group = (entry["Key"], kind)
                counts[group] = counts.get(group, 0) + 1
                listed[(*group, counts[group])] = entry

    def describe(entry):
        found = {f"listed {name}": entry.get(name) for name in ("VersionId", "IsLatest", "LastModified", "ETag", "Size")}
        if "Size" in entry:
            version = {"Bucket": bucket, "Key": entry["Key"], "VersionId": entry["VersionId"]}
            response = s3.get_object(**version)
            found |= {name: response.get(name) for name in COMPARED_FIELDS}
            found["SHA-256"] = hashlib.sha256(response["Body"].read()).hexdigest()
            if response.get("TagCount"):
                found["tags"] = {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(**version)["TagSet"]}
        return found

    described = zip(listed, parallel(describe, listed.values()))
    return {(*version, name): value for version, fields in described for name, value in fields.items()}


def settings(s3, bucket):
    names = "bucket_versioning object_lock_configuration bucket_tagging bucket_lifecycle_configuration".split()
    responses = [outcome(getattr(s3, f"get_{name}"), Bucket=bucket) for name in names]
    fields = ("Status", "ObjectLockConfiguration", "TagSet", "Rules")
    return {field: response if response == 404 else response.get(field) for field, response in zip(fields, responses)}
