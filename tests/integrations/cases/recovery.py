"""Recovers a cluster with HTTPS, encryption, a placement and cold data from S3 and one file."""

import os
import secrets
import shutil
import ssl
import urllib.request
from unittest import mock

from cluster import REGIONS, client, until
from cases.encryption import KEY_FILES, new_keys
from harness import MIB, case, check, check_equal, cli, note, table
from cases.storage import STORAGE, ColdStore

CLASSES = {
    "hot": {},
    "cold": {"StorageClass": "GLACIER_IR"},
    "sealed": {"ServerSideEncryption": "aws:kms"},
}


def start(cluster):
    for node in cluster.nodes:
        cluster.start_node(node)
    for node in cluster.nodes:
        until(f"{node.name} is ready", node.is_ready)


def start_production(sandbox, cold):
    """Starts two regions with backups of the global data and of the placement `eu`."""

    def prepare(cluster):
        cluster.certificates.mkdir()
        new_keys(cluster)
        cold.configure(cluster)

    cluster = sandbox.cluster("production", STORAGE + KEY_FILES, REGIONS[:2], partitions=4, prepare=prepare)
    cluster.converge()
    cli(cluster.nodes[0], "placement", "create", "eu", REGIONS[1], "--partitions", 2)
    cluster.kill_all()
    cluster.run("key", "init", "--dir", cluster.certificates)
    cluster.run("certs", "https", "--host", "127.0.0.1", "--dir", cluster.certificates)
    cluster.tables += "[https]\n"
    for name, fields in {"main": {"region": REGIONS[0]}, "eu": {"region": REGIONS[1], "placement": "eu"}}.items():
        key_file = sandbox.file(f"{name}.key", secrets.token_hex(32))
        target = cold.fields | {"target": f"s3://backups/production/{name}", "key_file": key_file}
        cluster.tables += table("backup", name=name, **fields, **target)
    cluster.write_config()

    # Clients keep the original CA throughout.
    ca = str(shutil.copy(cluster.certificates / "ca.pem", sandbox.directory))
    auth_key = str(cluster.certificates / "auth.key")
    sandbox.enter_context(mock.patch.dict(os.environ, ATOLL_CA=ca, AWS_CA_BUNDLE=ca, ATOLL_AUTH_KEY=auth_key))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(ca)
    urllib.request.install_opener(urllib.request.build_opener(urllib.request.HTTPSHandler(context=tls)))
    sandbox.callback(urllib.request.install_opener, None)
    for node in cluster.nodes:
        node.url = node.url.replace("http:", "https:")
        node.s3_url = node.s3_url.replace("http:", "https:")
    start(cluster)
    return cluster


def back_up(cluster, file):
    for node, name in zip(cluster.nodes, ("main", "eu")):
        cli(node, "backup", "create", name)
    cluster.run("backup", "secrets", "save", file, "--config", cluster.config)


def replace(cluster, file, directory):
    """Destroys the cluster, and starts empty nodes from the recovery secrets."""
    note(f"replacing the cluster from {file.name}")
    cluster.kill_all()
    for path in (cluster.certificates, *(node.data for node in cluster.nodes)):
        shutil.rmtree(path)
    cluster.run("backup", "secrets", "unpack", file, "--dir", directory)
    cluster.config = directory / "regions.toml"
    cluster.certificates = directory / "certs"
    os.environ["ATOLL_AUTH_KEY"] = str(cluster.certificates / "auth.key")
    start(cluster)


@case
def recovery(sandbox):
    cold = ColdStore(sandbox)
    cluster = start_production(sandbox, cold)
    us, eu = cluster.nodes
    created = cli(eu, "key", "create", "admin", "--role", "admin").splitlines()
    s3 = client(eu.s3_url, attempts=10, key=next(line.split()[1] for line in created if line.startswith("key ")))
    cli(eu, "bucket", "create", "photos")
    cli(eu, "bucket", "create", "scans", "--placement", "eu")
    objects = {(bucket, key): os.urandom(MIB) for bucket in ("photos", "scans") for key in CLASSES}
    for (bucket, key), body in objects.items():
        s3.put_object(Bucket=bucket, Key=key, Body=body, **CLASSES[key])
    cli(eu, "put", "shop", "price", "42")

    def cold_packs():
        files = cold.s3.list_objects_v2(Bucket="backups", Prefix="atoll").get("Contents", [])
        return [file["Key"] for file in files if file["Size"] > MIB // 2]

    def check_data(price):
        check(cli(eu, "get", "shop", "price") == price, "the record is outdated")
        until("both regions and the placement have cold data", lambda: len(cold_packs()) >= 3)
        for (bucket, key), body in objects.items():
            found = s3.get_object(Bucket=bucket, Key=key)
            check(found["Body"].read() == body, f"{bucket}/{key} differs")
            check_equal(f"{bucket}/{key}", {name: found.get(name) for name in CLASSES[key]}, CLASSES[key])
        cli(eu, "status")

    check_data("42")
    first = sandbox.directory / "first.json"
    back_up(cluster, first)
    for secret in (*sandbox.directory.glob("*.key"), cold.fields["s3_credentials_file"]):
        secret.unlink()
    replace(cluster, first, sandbox.directory / "recovered")
    for key in cold_packs():
        cold.s3.delete_object(Bucket="backups", Key=key)
    check("has not been restored" in cli(us, "put", "shop", "early", "1", fails=True), "the empty cluster is open")
    cli(us, "backup", "restore", "--all")
    check_data("42")

    cli(eu, "put", "shop", "price", "43")
    second = sandbox.directory / "second.json"
    back_up(cluster, second)
    replace(cluster, first, sandbox.directory / "outdated")
    check("is newer" in cli(us, "backup", "restore", "--all", fails=True), "outdated secrets were not reported")
    replace(cluster, second, sandbox.directory / "current")
    cli(us, "backup", "restore", "--all")
    check_data("43")
    return "two recoveries restored all data, and outdated secrets were rejected"
