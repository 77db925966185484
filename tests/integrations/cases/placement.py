"""Data placement cases. The namespace `patients` and the bucket `scans` are in the placement `eu`."""

import contextlib
import json
import os
import re
import shutil
import sys
import traceback
import uuid
from functools import partial
from unittest import mock

import forensics
import httpx
from botocore.exceptions import ClientError
from cluster import Failed, Skipped, client, until
from cases.feed import Consumer
from harness import MIB, case, check, check_equal, cli, cli_json, note, table
from workload import Load, object_state, put_object, read_records, read_state, write_batch

MEMBERS, OUTSIDE = ("eu-west", "eu-central"), ("us-east", "ap-south")
LEVELS = ("eventual", "local_quorum", "global_quorum", "strong")


class Dataset:
    """A namespace and a bucket whose keys, values and object contents contain unique markers."""

    def __init__(self, namespace, bucket):
        self.namespace, self.bucket, self.state = namespace, bucket, {}
        self.markers = self.key, self.value, self.content = [f"{kind}{uuid.uuid4().hex[:16]}" for kind in ("key", "value", "content")]

    def write_records(self, node, label):
        key = f"{self.key}-{node.name}-{label}"
        self.state |= write_batch(node, self.namespace, key, 1)
        operations = [
            {"op": "put", "type": "register", "key": key, "value": self.value},
            {"op": "update", "type": "set", "key": key, "add": [self.value]},
            {"op": "update", "type": "map", "key": key, "set": {self.value: self.value}},
        ]
        call(node, "POST", f"{self.namespace}/batch", {"Idempotency-Key": key}, json={"operations": operations})
        self.state |= {("register", key, ""): self.value, ("set", key, self.value): True, ("map", key, self.value): self.value}

    def write_object(self, node, label, size=100_000):
        key = f"{self.key}/{node.name} {label}+é"
        self.state |= put_object(node, self.bucket, key, size, self.content.encode())
        return key

    def write(self, node, label):
        self.write_records(node, label)
        self.write_object(node, label)

    def verify(self, node):
        check_equal(f"{self.namespace} and {self.bucket} on {node.name}", read_state(node, self.namespace, self.bucket), self.state)


def call(node, method, path, headers=None, status=None, **body):
    """Sends a request below `/v1/data`, retries temporary errors, and checks the status."""

    def attempt():
        response = httpx.request(method, f"{node.url}/v1/data/{path}", headers=node.headers | (headers or {}), timeout=60, verify=False, **body)
        if response.status_code != status and response.status_code in (429, 503, 504):
            raise OSError(response.text)
        return response

    response = until(f"{method} {path} completes on {node.name}", attempt)
    is_expected = response.status_code == status if status else response.is_success
    check(is_expected, f"{method} {path} on {node.name} returned {response.status_code}: {response.text}")
    return response


def check_s3_error(code, operation, **parameters):
    try:
        operation(**parameters)
    except ClientError as error:
        check(error.response["Error"]["Code"] == code, f"expected {code}: {error}")
    else:
        raise Failed(f"expected {code} for {parameters}")


class Scenario:
    """A cluster with access keys, data auditing and debug logs. Collects independent failures."""

    def __init__(self, sandbox, tables="", transit="proxy", outside=OUTSIDE, prepare=None, nodes=1):
        sandbox.enter_context(mock.patch.dict(os.environ, RUST_LOG="info,atoll=debug"))
        self.cluster = sandbox.cluster("residency", "\n[audit]\ndata = true\n" + tables, outside + MEMBERS, nodes, 4, prepare=prepare)
        self.initial_transit = transit
        self.nodes, self.failures = self.cluster.nodes, []
        self.members = [node for node in self.nodes if node.region in MEMBERS]
        self.outsiders = [node for node in self.nodes if node.region in outside]
        self.placed, self.public = Dataset("patients", "scans"), Dataset("shop", "photos")
        self.require_access_key()
        entry = self.outsiders[0]
        cli(entry, "placement", "create", "eu", *MEMBERS, "--transit", transit, "--partitions", 4)
        entry = entry if transit == "proxy" else self.members[0]
        cli(entry, "namespace", "put", "patients", "--placement", "eu")
        entry.s3.create_bucket(Bucket="scans", CreateBucketConfiguration={"LocationConstraint": "eu"})
        self.cluster.create_bucket("photos")
        self.public.write(self.outsiders[0], "control")

    def require_access_key(self):
        cluster = self.cluster
        cluster.kill_all()
        cluster.run("key", "init", "--dir", cluster.certificates)
        for node in self.nodes:
            cluster.start_node(node)
        for node in self.nodes:
            until(f"{node.name} is healthy", partial(node.get, "/health/region"))
        key = self.create_key("root", "--auth-key", cluster.certificates / "auth.key")
        os.environ["ATOLL_KEY"] = key
        for node in self.nodes:
            node.headers, node.s3 = {"Authorization": f"Bearer {key}"}, client(node.s3_url, 10, key)
            until(f"{node.name} is connected", node.is_connected)

    def create_key(self, *arguments):
        return re.search(r"\w+\.[\w-]{30,}", cli(self.nodes[0], "key", "create", *arguments, "--role", "admin"))[0]

    @contextlib.contextmanager
    def step(self, name):
        """Records a failure, and continues with the next step."""
        note(name)
        try:
            yield
        except Skipped:
            raise
        except Exception:
            traceback.print_exc(limit=3, file=sys.stderr)
            self.failures.append(name)

    def run(self, checks, nodes):
        for function in checks:
            for node in nodes:
                with self.step(f"{function.__name__} through {node.name}"):
                    function(self, node)

    def restart(self, *nodes):
        for node in nodes:
            self.cluster.start_node(node)
        for node in self.nodes:
            until(f"{node.name} is connected", node.is_connected)

    def converge(self):
        self.cluster.converge()
        for node in self.members:
            until(f"{node.name} has all chunks", lambda: not node.get("/v1/cluster/status", {"Atoll-Placement": "eu"})["missing_chunks"])

    def verify(self, subject, nodes=None):
        with self.step(f"convergence after {subject}"):
            self.converge()
        for node in nodes or self.nodes:
            with self.step(f"reads through {node.name} after {subject}"):
                self.placed.verify(node)

    def scan(self, name, roots, present, absent=()):
        """Checks that the files contain no marker in `absent`, and as a control all in `present`."""
        with self.step(f"scan of {name}"):
            hits = forensics.search(roots, [*present, *absent])
            leaks = {marker: sorted(map(str, hits[marker])) for marker in absent if hits[marker]}
            check(not leaks, f"found placed data: {leaks}")
            check(all(hits[marker] for marker in present), f"the scan missed a control: {hits}")

    def scan_outsiders(self):
        for node in self.outsiders:
            self.scan(node.name, [node.data, node.log], self.public.markers, self.placed.markers)

    def finish(self):
        with self.step("check for protocol violations and panics"):
            found = [line for node in self.nodes for line in re.findall(r"(?:protocol violation|panicked).*", node.log.read_text())]
            check(not found, "\n".join(found))
        with self.step("shutdown and offline verification"):
            self.cluster.stop_and_verify()
        self.cluster.kill_all()
        self.scan_outsiders()
        for node in self.members:
            self.scan(node.name, [node.data / "placements"], self.placed.markers)
        check(not self.failures, f"failed steps: {'; '.join(self.failures)}")


def records(scenario, node):
    scenario.placed.write_records(node, "first")
    path = f"patients/bounded_counters/{scenario.placed.key}-{node.name}"
    session = {"Atoll-Session": call(node, "PUT", path, json={"value": 10}).headers["Atoll-Session"]}
    for _ in range(2):
        response = call(node, "POST", path, session | {"Idempotency-Key": path}, json={"add": -3})
        check(response.json()["value"] == 7, f"a repeated decrement returned {response.text}")
    check(response.headers.get("Atoll-Placement") == "eu", "the response does not name the placement")
    call(node, "DELETE", path, {"Atoll-Session": response.headers["Atoll-Session"]})


def objects(scenario, node):
    data = scenario.placed
    for size in 0, 100, 2 * MIB, 5 * MIB + 1000:
        key = data.write_object(node, size, size)
    target = {"Bucket": "scans", "Key": key}
    node.s3.put_object_tagging(**target, Tagging={"TagSet": [{"Key": "note", "Value": data.value}]})
    url = node.s3.generate_presigned_url("get_object", target)
    found = httpx.get(url, headers={"Range": f"bytes=0-{len(data.content) - 1}"}, timeout=60).text
    check(found == data.content, f"a presigned range read returned {found:.500}")
    node.s3.delete_objects(Bucket="scans", Delete={"Objects": [{"Key": key}]})
    del data.state["object", key, ""]
    data.write_object(node, "multipart", 5 * MIB + 1000)


def copies(scenario, node):
    data, body = scenario.placed, os.urandom(100_000)
    source = {"Bucket": "photos", "Key": f"source-{node.name}"}
    node.s3.put_object(**source, Body=body)
    for member in scenario.members:
        until("the source has replicated", partial(member.s3.head_object, **source))
    for label in "imported", "copied":
        target = {"Bucket": "scans", "Key": f"{data.key}/{node.name}-{label}"}
        result = node.s3.copy_object(**target, CopySource=source, Metadata={"note": data.value}, MetadataDirective="REPLACE")
        data.state |= object_state(target["Key"], body, result["CopyObjectResult"]["ETag"], {"note": data.value})
        source = target


def consistency(scenario, writer):
    data = scenario.placed
    for level in LEVELS:
        key, headers = f"{data.key}-{writer.name}-{level}", {"Atoll-Consistency": level}
        # One session spans global and placed data.
        session = {"Atoll-Session": call(writer, "PUT", f"shop/registers/{writer.name}", content=level).headers["Atoll-Session"]}
        response = call(writer, "PUT", f"patients/registers/{key}", headers | session, content=data.value)
        data.state["register", key, ""] = data.value
        session = {"Atoll-Session": response.headers["Atoll-Session"]}
        for reader in scenario.nodes:
            found = call(reader, "GET", f"patients/registers/{key}", headers | (session if level in LEVELS[:2] else {}))
            check((found.text, found.headers["Atoll-Consistency"]) == (data.value, level), f"stale {level} read on {reader.name}")
            check(call(reader, "GET", f"shop/registers/{writer.name}", session).text == level, f"stale global read on {reader.name}")
    call(writer, "PUT", f"patients/registers/{key}", headers | {"If-None-Match": "*"}, 412, content=data.value)


def rejections(scenario, node):
    """Rejected requests are audited, and their errors quote keys."""
    key, forged = scenario.placed.key, os.environ["ATOLL_KEY"][:-8] + "A" * 8
    call(node, "GET", f"patients/registers/{key}", status=404)
    call(node, "GET", f"patients/registers/{key}", {"Authorization": f"Bearer {forged}"}, 401)
    call(node, "POST", f"patients/counters/{key}", status=400, json={scenario.placed.value: 1})
    check_s3_error("NoSuchKey", node.s3.get_object, Bucket="scans", Key=key)
    check_s3_error("SignatureDoesNotMatch", client(node.s3_url, 1, forged).get_object, Bucket="scans", Key=key)
    for url, status in (f"{node.url}/v1/data/patients/registers?prefix={key}", 401), (f"{node.s3_url}/scans/{key}", 403):
        check(httpx.get(url, timeout=60).status_code == status, f"{url} does not reject anonymous clients")


def console_requests(scenario, node):
    """The console uses the S3 gateway, and relays requests to other regions."""
    for region in scenario.cluster.regions:
        call(node, "GET", f"patients/registers?prefix={scenario.placed.key}", {"Atoll-Target": region})
        call(node, "GET", f"patients/registers/{scenario.placed.key}", {"Atoll-Target": region}, 404)
    found = httpx.get(f"{node.url}/v1/s3/scans/{scenario.placed.key}", headers=node.headers, timeout=60).text
    check("NoSuchKey" in found, f"the gateway returned {found}")


def listings(scenario, node):
    rows = {row["namespace"]: (row["placement"], row["used_records"] > 0) for row in cli_json(node, "namespace", "list")}
    check((rows["patients"], rows["scans"]) == (("eu", True),) * 2, f"wrong namespace list: {rows}")
    buckets = {row["name"]: row["placement"] for row in cli_json(node, "bucket", "list")}
    check_equal("bucket list", buckets, {"photos": None, "scans": "eu"})
    digest = cli_json(node, "digest", "--wait", 60)
    check(set(digest["placements"]["eu"]["roots"]) == set(MEMBERS), f"wrong digest: {digest}")
    check(re.search(r"\beu[ :]", cli(node, "status")), "the status omits the placement")
    # The redundancy report names objects, so an outside region cannot query it without transit.
    is_incomplete = scenario.initial_transit == "redirect" and node in scenario.outsiders
    output = cli(node, "status", "--placement", "eu", "--json", fails=is_incomplete)
    reports, _ = json.JSONDecoder().raw_decode(output)
    regions = {report["region"] for report in reports if report["reachable"]}
    check(regions == set(MEMBERS), f"the status of the placement covers {regions}")


def feeds(scenario, node):
    consumer = Consumer("patients")
    consumer.read(node)
    scenario.placed.write_records(scenario.members[0], f"feed-{node.name}")
    consumer.read(node, 1)
    scenario.converge()
    consumer.read(scenario.nodes[scenario.nodes.index(node) - 1])
    check_equal("replica from the feed", consumer.replica, read_records(node, "patients"))


def searches(scenario, node):
    path = f"/v1/data/scans/search?prefix={scenario.placed.key}"
    expected = {key for kind, key, _ in scenario.placed.state if kind == "object"}
    until("the search finds all objects", lambda: {found["key"] for found in node.get(path)["objects"]} == expected)


def invalid_changes(scenario, node):
    for arguments, explanation in (
        (("placement", "create", "moon", "tranquility"), "tranquility"),
        (("placement", "create", "us-east", "us-east"), "region"),
        (("placement", "delete", "eu"), "namespace"),
        (("namespace", "put", "shop", "--placement", "eu"), "shop"),
        (("namespace", "put", "patients", "--placement", "global"), "patients"),
        (("namespace", "put", "new", "--placement", "moon"), "moon"),
        (("namespace", "put", "patients", "--home-region", "us-east"), "us-east"),
        (("bucket", "create", "new", "--placement", "us-east"), "us-east"),
        (("put", "unbound", "k", "v", "--placement", "eu"), "namespace put"),
        (("digest", "--placement", "moon"), "moon"),
    ):
        with scenario.step(f"rejection of {' '.join(arguments)}"):
            output = cli(node, *arguments, fails=True)
            check(explanation in output, f"unclear error: {output}")


def tenants(scenario, node):
    data, key = scenario.placed, scenario.create_key("ada", "--tenant", "acme")
    cli(node, "namespace", "put", "acme/", "--allowed-placements", "eu")
    scenario.converge()
    s3 = client(node.s3_url, 10, key)
    s3.create_bucket(Bucket="files")
    s3.put_object(Bucket="files", Key=data.key, Body=data.content)
    check(cli_json(node, "namespace", "get", "acme/files")["placement"] == "eu", "the bucket is not in the default placement")
    headers = {"Authorization": f"Bearer {key}"}
    call(node, "PUT", f"notes/registers/{data.key}", headers, 409, content=data.value)
    call(node, "PUT", "notes", headers, json={})
    call(node, "PUT", f"notes/registers/{data.key}", headers, content=data.value)
    cli(node, "namespace", "put", "acme/public", "--placement", "global", fails=True)


def conflicts(scenario, node):
    data, (west, central) = scenario.placed, scenario.members
    cli(west, "link", "pause", central.region, "--placement", "eu")
    try:
        for member in west, central:
            call(member, "PUT", f"patients/registers/{data.key}-conflict", content=data.value + member.name)
        check("NOT equal" in cli(node, "digest", "--config", scenario.cluster.config, fails=True), "the digest ignores the placement")
    finally:
        cli(west, "link", "resume", central.region, "--placement", "eu")
    scenario.converge()
    data.state["register", f"{data.key}-conflict", ""] = call(west, "GET", f"patients/registers/{data.key}-conflict").text
    check(data.value in cli(node, "conflicts", "--placement", "eu"), "the losing version is not listed")


def erasure(scenario, node):
    key = f"{scenario.placed.key}-erased"
    call(node, "PUT", f"patients/registers/{key}", {"Atoll-Consistency": "global_quorum"}, content=scenario.placed.value)
    cli(node, "erase", "key", "patients", key, "--yes", "--no-wait")
    until("the key is erased", lambda: not call(node, "GET", f"patients/registers?prefix={key}").json()["keys"])


def audit_heads(scenario, node):
    """Makes a member publish its audit log head while the last entry contains a placed key."""

    def read_head():
        call(node, "GET", f"patients/registers/{scenario.placed.key}", status=404)
        return [head for head in scenario.outsiders[0].get("/v1/cluster/audit")["heads"] if node.name in head]

    previous = read_head()
    until("a new head is published", lambda: read_head() != previous, 180)


def loaded(scenario, nodes, label):
    return Load([lambda number, node=node: scenario.placed.write(node, f"{label}-{number}") for node in nodes])


def crashes(scenario):
    data, (west, central) = scenario.placed, scenario.members
    with scenario.step("SIGKILL of a member under load"), loaded(scenario, [*scenario.outsiders, central], "crash") as load:
        load.advance(2)
        west.kill()
        scenario.restart(west)
        load.advance(2)
    scenario.verify("a crash", [west])
    west.kill()
    for node in scenario.outsiders:
        with scenario.step(f"failover of {node.name} to the remaining member"):
            until("the failure is detected", lambda: any(peer["link"] != "up" for peer in node.status()["peers"]))
            data.write(node, "failover")
    central.kill()
    for node in scenario.outsiders:
        with scenario.step(f"requests to {node.name} without any member"):
            call(node, "PUT", f"patients/registers/{data.key}-lost", status=503, content=data.value)
            scenario.public.write(node, "alone")
    for node in scenario.outsiders:
        node.kill()
    # A restart replaces the write-ahead log, and the next phase deletes a whole data directory.
    scenario.scan_outsiders()
    scenario.restart(*scenario.nodes)
    scenario.verify("a crash of all regions", scenario.outsiders[:1])


def resyncs(scenario):
    for node in scenario.members[1], scenario.outsiders[1]:
        with scenario.step(f"resync of {node.name} from an empty disk"):
            node.kill()
            shutil.rmtree(node.data)
            scenario.cluster.start_node(node)
            # The first requests arrive before the node has received the namespace's placement.
            key = f"{scenario.placed.key}-early-{node.name}"
            until("the node accepts a write", partial(try_write, node, key, scenario.placed.value))
            scenario.placed.state["register", key, ""] = scenario.placed.value
            scenario.restart()
        scenario.verify("its resync", [node])


def try_write(node, key, value):
    with contextlib.suppress(httpx.TransportError):
        return httpx.put(f"{node.url}/v1/data/patients/registers/{key}", headers=node.headers, content=value).is_success


def backups(scenario, node):
    data = scenario.placed
    cli(node, "backup", "create", "world", "--snapshot")
    cli(node, "backup", "create", "europe", "--snapshot", "--placement", "eu")
    cli(node, "backup", "verify", "europe", "--placement", "eu")
    at = cli_json(node, "backup", "list", "--placement", "eu")["backups"][0]["restorable"][-1]["through"]
    node.s3.delete_object(Bucket="scans", Key=next(key for kind, key, _ in data.state if kind == "object"))
    call(node, "PUT", f"patients/registers/{data.key}-mistake", content=data.value)
    scenario.converge()
    restore = ("backup", "restore", "europe", "--placement", "eu", "--yes", "--at", at, "--prefix", data.key)
    for name in "patients", "scans":
        cli(node, *restore, "--namespace", name)
    cli(node, *restore, "--namespace", "patients", "--into", "shop", fails=True)


@case
def placement(sandbox):
    world, europe = sandbox.directory / "world", sandbox.directory / "europe"
    # A member writes the global backup, because only a member could include placed data by mistake.
    tables = table("backup", name="world", target=world, region=MEMBERS[0])
    tables += table("backup", name="europe", target=europe, region=MEMBERS[0], placement="eu")
    scenario = Scenario(sandbox, tables)
    outsider = scenario.outsiders[0]
    with scenario.step("settings through an outside region"):
        cli(outsider, "namespace", "put", "patients", "--home-region", MEMBERS[0])
        cli(outsider, "bucket", "search-index", "scans", "enable")
        rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": scenario.placed.key}, "Expiration": {"Days": 30}}
        outsider.s3.put_bucket_lifecycle_configuration(Bucket="scans", LifecycleConfiguration={"Rules": [rule]})
    scenario.run([records, objects, copies, consistency, rejections, console_requests, listings, feeds, searches], scenario.nodes)
    scenario.run([invalid_changes, tenants, conflicts], [outsider])
    crashes(scenario)
    resyncs(scenario)
    scenario.run([audit_heads], scenario.members[:1])
    scenario.run([backups, erasure], [outsider])
    scenario.verify("a restore")
    scenario.scan("the global backup", [world], scenario.public.markers, scenario.placed.markers)
    scenario.scan("the backup of the placement", [europe], scenario.placed.markers)
    scenario.scan("the audit log", [outsider.data / "audit"], [scenario.public.key])
    scenario.finish()
    return f"{len(scenario.placed.state)} rows were served by four regions, and are in no file of the two outside regions"


@case
def membership(sandbox):
    scenario = Scenario(sandbox)
    east, south, west, central = scenario.nodes
    scenario.run([records, objects], [south])
    with scenario.step("addition and removal of a region under load"), loaded(scenario, scenario.nodes, "move") as load:
        load.advance(2)
        cli(south, "placement", "add-region", "eu", east.region)
        load.advance(2)
        cli(south, "placement", "remove-region", "eu", west.region)
        load.advance(2)
    scenario.members, scenario.outsiders = [east, central], [south]
    scenario.verify("the move")
    central.kill()
    with scenario.step("eviction of a lost member"):
        until("the failure is detected", lambda: any(peer["link"] != "up" for peer in south.status()["peers"]))
        check(central.region in cli(south, "placement", "create", "other", central.region, fails=True), "unclear error")
        cli(south, "placement", "remove-region", "eu", central.region, "--force", "--yes")
        check("last" in cli(south, "placement", "remove-region", "eu", east.region, fails=True), "unclear error")
    scenario.restart(central)
    scenario.members = [east]
    scenario.verify("the eviction")
    for node in west, central:
        with scenario.step(f"cleanup on {node.name}"):
            until("the placement's directory is deleted", lambda: not any(node.data.glob("placements/eu-*")))
        node.kill()
        # The audit log retains the keys of the requests that the region served as a member.
        scenario.scan(node.name, [node.data], scenario.public.markers, scenario.placed.markers[1:])
        scenario.scan(f"{node.name} without its audit log", set(node.data.iterdir()) - {node.data / "audit"}, [], [scenario.placed.key])
    scenario.restart(west, central)
    scenario.finish()
    return "moved a placement to another region under load, and the former members deleted its data"


def redirects(scenario, node):
    data = scenario.placed
    path = f"patients/registers/{data.key}%2Fa"
    response = call(node, "PUT", path, status=307, content=data.value)
    check(set(response.json()["regions"]) == set(MEMBERS), f"wrong regions: {response.text}")
    check(response.headers["Location"] in [f"{member.url}/v1/data/{path}" for member in scenario.members], f"wrong Location: {response.headers}")
    for arguments in ("get", "patients", data.key), ("object", "list", "scans"), ("object", "stat", f"scans/{data.key}"):
        output = cli(node, *arguments, fails=True)
        check("--endpoint" in output, f"unclear error: {output}")
    # boto/botocore#1419: a redirect must not make the SDK loop.
    check_s3_error("TemporaryRedirect", node.s3.put_object, Bucket="scans", Key=data.key, Body=data.content)


@case
def redirect(sandbox):
    scenario = Scenario(sandbox, transit="redirect", outside=OUTSIDE[:1])
    scenario.run([records, objects], scenario.members[:1])
    scenario.run([redirects, listings], scenario.outsiders)
    cli(scenario.nodes[0], "placement", "set", "eu", "--transit", "proxy")
    scenario.verify("allowing transit")
    scenario.finish()
    return "an outside region redirected requests, and proxied them once transit was allowed"


@case
def nodes(sandbox):
    def prepare(cluster):
        cluster.nodes = [node for node in cluster.nodes if node.region == MEMBERS[0] or node.name.endswith("-1")]

    scenario = Scenario(sandbox, outside=OUTSIDE[:1], nodes=3, prepare=prepare)
    outsider, first, second, *_ = scenario.nodes
    cli(outsider, "namespace", "put", "patients", "--home-region", MEMBERS[0])
    scenario.run([records, objects, consistency, listings], [outsider, second])
    with scenario.step("SIGKILL of a node under load"), loaded(scenario, [outsider, second], "crash") as load:
        load.advance(2)
        first.kill()
        load.advance(3)
    scenario.restart(first)
    scenario.verify("a node failure")
    scenario.finish()
    return "a three-node member region served a placement through the loss of a node"


@case
def hubs(sandbox):
    def prepare(cluster):
        cluster.hubs = dict.fromkeys([*MEMBERS, OUTSIDE[1]], OUTSIDE[:1])
        for spoke in cluster.hubs:
            for other in set(cluster.hubs) - {spoke}:
                cluster.peers[spoke] += ["--peer", f"{other}=127.0.0.1:9"]

    scenario = Scenario(sandbox, prepare=prepare)
    hub, spoke = scenario.outsiders
    cli(spoke, "namespace", "put", "patients", "--home-region", MEMBERS[0])
    scenario.run([records, objects, consistency], [spoke, scenario.members[1]])
    with scenario.step("rejection of a placement that forbids transit through its hub"):
        check("common hub" in cli(hub, "placement", "set", "eu", "--transit", "redirect", fails=True), "unclear error")
    hub.kill()
    with scenario.step("writes without the hub"):
        for node in scenario.members:
            scenario.placed.write(node, "isolated")
    scenario.restart(hub)
    scenario.verify("a hub failure")
    scenario.finish()
    return "two members replicated through an outside hub, which stored nothing"
