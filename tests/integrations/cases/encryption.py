"""Tests encryption at rest with root keys from files and from Vault."""

import json
import os
import shutil
import signal
import subprocess
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import forensics
from cases.backups import create_point, flip_byte, manual_backup, read_only_backup
from cluster import REGIONS, until
from harness import MIB, case, check, check_equal, cli, note, request
from cases.placement import Dataset, call, check_s3_error
from servers import reserve_port
from cases.sso import TLS, send
from workload import Load

KEY_FILES = '\n[encryption]\nkey_file = "{region}.root"\n'


class Secrets(Dataset):
    """Adds small objects, indexed tags and metadata, and values that lose a conflict."""

    def write(self, node, label):
        super().write(node, label)
        self.write_object(node, f"{label}-inline", 1000)
        target = {"Bucket": self.bucket, "Key": f"tagged-{uuid.uuid4()}"}
        node.s3.put_object(**target, Body=b"", Tagging=f"t={self.value}", Metadata={"m": self.value})
        node.s3.delete_object(**target)

    def send_in_urls(self, node):
        """Sends requests that would put the value in the audit log."""
        for path in f"urls/sets/k/{self.value}", f"urls/maps/k/{self.value}":
            call(node, "PUT", path, content=b"1")
        for path in f"urls/sets/k?after={self.value}", f"urls/maps/k?after={self.value}", f"{self.bucket}/search?q=tag.t={self.value}":
            call(node, "GET", path)

    def write_conflict(self, node):
        operations = [
            {"op": "put", "type": "register", "key": "{c}", "value": f"{self.value} {node.name}"},
            {"op": "update", "type": "map", "key": "{c}", "set": {self.value: node.name}},
            {"op": "update", "type": "set", "key": "{c}", "add": [self.value], "remove": [f"{self.value}-gone"]},
        ]
        call(node, "POST", "conflicts/batch", json={"operations": operations})

    def files_with_plaintext(self, *roots):
        """Key names stay readable, which also proves that the search works."""
        hits = forensics.search(roots, self.markers)
        return hits[self.key], sorted(map(str, hits[self.value] | hits[self.content]))


def new_keys(cluster):
    for region in cluster.regions:
        cluster.run("encryption", "new-key", cluster.certificates / f"{region}.root")


def states(cluster, command="status"):
    reports = json.loads(cluster.run("encryption", command, "--config", cluster.config, "--json"))
    return {report["encryption"]["node"]: report["encryption"] for report in reports}


def root_keys(cluster, command="status"):
    return {node: state["root_key"] for node, state in states(cluster, command).items()}


def reconfigure(cluster, tables):
    cluster.kill_all()
    cluster.tables = tables
    cluster.write_config()
    cluster.start_nodes()


def check_does_not_start(cluster, node, expected):
    node.kill()
    cluster.start_node(node)
    status, output = node.process.wait(60), node.log.read_text().splitlines()[-1]
    check(status == 1 and expected in output and "corrupt" not in output, f"expected {expected!r}, got status {status}: {output}")
    note(output)


def restart(cluster, node):
    node.kill()
    cluster.start_node(node)
    until(f"{node.name} is connected", node.is_connected)


def verify_everywhere(cluster, *datasets):
    cluster.converge()
    for node in cluster.nodes:
        for dataset in datasets:
            dataset.verify(node)


def check_no_plaintext(cluster, secrets, *other_roots):
    cluster.kill_all()
    for root in [*(node.data for node in cluster.nodes), *(node.log for node in cluster.nodes), *other_roots]:
        leaks = secrets.files_with_plaintext(root)[1]
        check(not leaks, f"found plaintext in {leaks}")


def check_startup_errors(cluster, node):
    key_file, data_key = cluster.certificates / f"{node.region}.root", node.data / "data-key"
    other = cluster.nodes[-1]
    for file, replacement, expected in [
        (key_file, None, "does not exist"),
        (key_file, b"password\n", "64 hexadecimal digits"),
        (key_file, (cluster.certificates / f"{other.region}.root").read_bytes(), "wrong root key"),
        (data_key, None, "missing or was modified"),
        (data_key, data_key.read_bytes().replace(b'"ciphertext": "', b'"ciphertext": "AAAA'), "missing or was modified"),
        (cluster.config, cluster.config.read_bytes().replace(KEY_FILES.encode(), b""), "no root key is configured"),
    ]:
        node.kill()
        original = file.read_bytes()
        file.write_bytes(replacement) if replacement else file.unlink()
        check_does_not_start(cluster, node, expected)
        file.write_bytes(original)
    restart(cluster, node)


def check_tampering(sandbox):
    """Modifies an object on a node without peers, so that no repair can hide the error."""
    cluster = sandbox.cluster("alone", KEY_FILES, prepare=new_keys, partitions=4)
    node = cluster.nodes[0]
    cluster.create_bucket("photos")
    node.s3.put_object(Bucket="photos", Key="a", Body=os.urandom(500_000))
    flip_byte(max((node.data / "chunks").iterdir()))
    check_s3_error("ServiceUnavailable", node.s3_once.get_object, Bucket="photos", Key="a")
    node.process.send_signal(signal.SIGTERM)
    node.process.wait()
    result = subprocess.run([cluster.atoll, "verify", "--data", node.data, "--config", cluster.config], capture_output=True, text=True)
    check(result.returncode == 1 and "authentication failed" in result.stdout, f"verify missed the modification: {result}")


def check_rolling_conversion(sandbox):
    """Enables encryption node by node in a region that keeps serving, and rotates its root key."""
    cluster, secrets = sandbox.cluster("rolling", nodes=3, partitions=4, prepare=new_keys), Secrets("shop", "photos")
    cluster.create_bucket("photos")
    secrets.write(cluster.nodes[0], "before")
    cluster.tables += KEY_FILES
    cluster.write_config()
    for node, other in zip(cluster.nodes, cluster.nodes[1:] + cluster.nodes[:1]):
        node.kill()
        secrets.write(other, f"without {node.name}")
        restart(cluster, node)
    until("old data is encrypted", lambda: all(not node.get("/v1/cluster/encryption")["unencrypted_bytes"] for node in cluster.nodes))
    before = root_keys(cluster)
    with Load([lambda number, node=node: strict_round_trip(node, secrets.value, number) for node in cluster.nodes]) as load:
        load.advance(3)
        new_keys(cluster)
        after = root_keys(cluster, "rewrap")
        load.advance(3)
    check(len(after) == 3 and not set(before.values()) & set(after.values()), f"a root key was not replaced: {after}")
    verify_everywhere(cluster, secrets)
    check_no_plaintext(cluster, secrets)


@case
def encryption(sandbox):
    backup = {"target": sandbox.directory / "backup", "key_file": sandbox.file("backup.key", uuid.uuid4().hex * 2)}
    cluster = sandbox.cluster("vaulted", "\n[audit]\ndata = true\n", REGIONS, partitions=4, prepare=new_keys)
    first, second, last = cluster.nodes
    secrets, placed = Secrets("shop", "photos"), Secrets("patients", "scans")
    placed.markers = placed.key, placed.value, placed.content = secrets.markers
    cluster.create_bucket("photos")
    cli(first, "bucket", "search-index", "photos", "enable")
    cli(first, "placement", "create", "eu", first.region, second.region, "--partitions", 4)
    cli(first, "namespace", "put", "patients", "--placement", "eu")
    cli(first, "bucket", "create", "scans", "--placement", "eu")
    for dataset in secrets, placed:
        dataset.write(first, "before")
    secrets.write_object(first, "large", 6 * MIB)
    cluster.converge()
    cluster.kill_all()
    check(all(secrets.files_with_plaintext(first.data)), "the search does not find unencrypted data")

    note("enabling encryption on the existing cluster")
    reconfigure(cluster, cluster.tables + KEY_FILES + manual_backup(**backup))
    until("old data is encrypted", lambda: all(not node.get("/v1/cluster/encryption")["unencrypted_bytes"] for node in cluster.nodes))
    before = root_keys(cluster)
    check(len(set(before.values())) == len(REGIONS), f"the regions should have different root keys: {before}")

    note("rotating the root keys under load")
    with Load([lambda number, node=node: strict_round_trip(node, secrets.value, number) for node in cluster.nodes]) as load:
        load.advance(3)
        new_keys(cluster)
        after = root_keys(cluster, "rewrap")
        load.advance(3)
    check(not set(before.values()) & set(after.values()), f"a root key was not replaced: {after}")
    for file in cluster.certificates.glob("*.root"):
        file.write_text(file.read_text().splitlines()[0])

    note("a crash during a rotation, and the loss of a root key")
    new_keys(cluster)
    restart(cluster, last)
    until("the restarted node adopts the new key", lambda: root_keys(cluster)[last.name] != after[last.name])
    (cluster.certificates / f"{second.region}.root").unlink()
    new_keys(cluster)
    check("wrong root key" in cli(second, "encryption", "rewrap", fails=True), "an unrelated root key was adopted")
    output = cli(second, "encryption", "rewrap", "--force", fails=True)
    check("keep the old root key" in output, "a rewrap of one node reported that the rotation is complete")

    note("conflicts, a crash and a resync")
    cli(first, "link", "pause", second.region)
    cli(last, "link", "pause", second.region)
    for node in cluster.nodes:
        secrets.write_conflict(node)
        secrets.write(node, "paused")
        secrets.send_in_urls(node)
    cli(first, "link", "resume", second.region)
    cli(last, "link", "resume", second.region)
    placed.write(second, "after")
    cluster.converge()
    check(any(node.get("/v1/cluster/conflicts")["conflicts"] for node in cluster.nodes), "no conflict was logged")
    restart(cluster, second)
    last.kill()
    shutil.rmtree(last.data)
    restart(cluster, last)
    check_startup_errors(cluster, first)
    verify_everywhere(cluster, secrets, placed)
    create_point(first)
    cluster.stop_and_verify()
    check_no_plaintext(cluster, secrets, backup["target"])
    check(any("urls/k/?" in file.read_text() for file in first.data.glob("audit/*")), "the requests were not audited")
    check(secrets.files_with_plaintext(last.data)[0], "the search does not find key names")

    note("restoring the backup into three nodes with another root key")
    clone = sandbox.cluster("clone", KEY_FILES + read_only_backup(**backup), nodes=3, partitions=4, prepare=new_keys)
    cli(clone.nodes[0], "placement", "create", "eu", first.region, "--partitions", 4)
    output = cli(clone.nodes[0], "backup", "restore", "--yes", "--all", fails=True)
    check("placement open eu --force" in output, f"the placement without a backup was not reported: {output}")
    cli(clone.nodes[0], "placement", "open", "eu", "--force")
    verify_everywhere(clone, secrets)
    check_no_plaintext(clone, secrets)
    check_rolling_conversion(sandbox)
    check_tampering(sandbox)
    return "no plaintext on any node or in the backup after enabling, rotation, conflicts, crashes and a resync"


def strict_round_trip(node, value, number):
    """Writes and reads a register and an object without any retry."""
    path = f"/v1/data/load/registers/{node.name}"
    request(node, "PUT", path, [value, number])
    check(json.load(request(node, "GET", path)) == [value, number], "a register has the wrong value")
    target, body = {"Bucket": "photos", "Key": f"load-{node.name}"}, f"{value}{number}".encode() * 2000
    node.s3_once.put_object(**target, Body=body)
    check(node.s3_once.get_object(**target)["Body"].read() == body, "an object has the wrong content")
    node.s3_once.delete_object(**target)


class Transit:
    """A Vault server with one transit key per region, and a token that can only use these keys."""

    POLICY = 'path "kms/transit/encrypt/*" { capabilities = ["update"] }\npath "kms/transit/decrypt/*" { capabilities = ["update"] }'

    def __init__(self, sandbox):
        address, ca = f"127.0.0.1:{reserve_port(sandbox)}", sandbox.directory / "vault-ca.pem"
        self.url = f"https://{address}"
        self.process = sandbox.spawn(
            "vault", "server", "-dev-tls", f"-dev-tls-cert-dir={sandbox.directory}", f"-dev-listen-address={address}",
            "-dev-no-store-token", "-dev-root-token-id=root",
        )
        until("Vault has created its CA", lambda: TLS.load_verify_locations(ca) is None)
        until("Vault is ready", lambda: send(f"{self.url}/v1/sys/mounts/kms/transit", {"type": "transit"}, token="root").status == 204)
        self.call("sys/policy/atoll", {"policy": self.POLICY})
        for region in REGIONS:
            self.call(f"kms/transit/keys/{region}", {})
        self.token_file = sandbox.directory / "vault.token"
        self.replace_token()
        self.settings = f'vault_url = "{self.start_standby(sandbox)}/"\nvault_mount = "kms/transit/"\nvault_key = "{{region}}"\nvault_ca_file = "{ca}"\nvault_token_file = "{self.token_file}"\n'

    def start_standby(self, sandbox):
        """Starts a server that redirects to Vault, as a standby does if request forwarding is off."""
        url = self.url

        class Redirect(BaseHTTPRequestHandler):
            def do_POST(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                self.send_response_only(307)
                self.send_header("Location", url + self.path)
                self.end_headers()

        server = sandbox.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Redirect))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        sandbox.callback(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}"

    def call(self, path, body):
        response = send(f"{self.url}/v1/{path}", body, token="root")
        check(response.status < 300, f"Vault rejected {path}: {response.body}")
        return response.body

    def replace_token(self):
        self.token_file.write_text(self.call("auth/token/create", {"policies": ["atoll"]})["auth"]["client_token"] + "\n")


@case
def vault(sandbox):
    transit, secrets = Transit(sandbox), Secrets("shop", "photos")
    cluster = sandbox.cluster("transit", KEY_FILES, REGIONS[:2], partitions=4, prepare=new_keys)
    first = cluster.nodes[0]
    cluster.create_bucket("photos")
    secrets.write(first, "file")

    def check_version(version, command="rewrap"):
        expected = {node.name: f"vault:kms/transit/{node.region}:v{version}" for node in cluster.nodes}
        check_equal("root keys", root_keys(cluster, command), expected)

    note("moving from key files to Vault")
    reconfigure(cluster, f"\n[encryption]\n{transit.settings}" + KEY_FILES.replace("]", ".previous]"))
    check_version(1)
    reconfigure(cluster, f"\n[encryption]\n{transit.settings}")
    with Load([lambda number, node=node: strict_round_trip(node, secrets.value, number) for node in cluster.nodes]) as load:
        load.advance(3)
        for region in cluster.regions:
            transit.call(f"kms/transit/keys/{region}/rotate", {})
        check_version(2)
        for region in cluster.regions:
            transit.call(f"kms/transit/keys/{region}/config", {"min_decryption_version": 2})
        transit.call("auth/token/revoke", {"token": transit.token_file.read_text().strip()})
        output = cli(first, "encryption", "rewrap", fails=True)
        check("403" in output and "permission denied" in output, output)
        transit.replace_token()
        check_version(2)

        note("freezing Vault")
        transit.process.send_signal(signal.SIGSTOP)
        note(cli(first, "encryption", "rewrap", fails=True).strip())
        load.advance(5)
        metrics = request(first, "GET", "/metrics").read().decode().splitlines()
        check(any(line.startswith("atoll_encryption_root_key_failing") and line.endswith(" 1") for line in metrics), "no metric")
        check(first.get("/health/region"), "the outage affects the node's health")
    secrets.write(first, "outage")
    check_does_not_start(cluster, first, "check that Vault is unsealed")
    transit.process.send_signal(signal.SIGCONT)
    restart(cluster, first)
    check_version(2, "status")
    verify_everywhere(cluster, secrets)

    note("moving back to key files")
    reconfigure(cluster, f"{KEY_FILES}[encryption.previous]\n{transit.settings}")
    check(all(key.startswith("file:") for key in root_keys(cluster, "rewrap").values()), "a node still uses Vault")
    transit.process.kill()
    reconfigure(cluster, KEY_FILES)
    verify_everywhere(cluster, secrets)
    cluster.stop_and_verify()
    check_no_plaintext(cluster, secrets)
    return "no request failed during a rotation, a token change and an outage of Vault"
