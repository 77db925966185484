"""Tests the renewal of short-lived certificates, and the recovery from their expiry."""

import contextlib
import glob
import http.client
import json
import shutil
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from cases.first_start import Machine
from cluster import Skipped, until
from harness import case, check, note

LIFETIME = 45
KEY_ID, SECRET = "admin", "certificate-test"


class Member(Machine):
    def __init__(self, sandbox, name):
        super().__init__(sandbox, name)
        self.name = name
        self.region = name.rsplit("-", 1)[0]
        self.certs = self.dir / "certs"
        self.files = [self.certs / f"{name}.pem", self.certs / "https.pem"]
        self.env["ATOLL_CERTIFICATE_LIFETIME"] = f"{LIFETIME}s"
        self.ports += ["--advertise", "127.0.0.1"]

    def create(self, **env):
        self.start(*self.ports, "--partitions", 4, ATOLL_ACCESS_KEY=KEY_ID, ATOLL_SECRET_KEY=SECRET, **env)

    def join(self, inviter, *options):
        token = inviter.cli("invite", "--region", self.region, *options).strip()
        self.start(*self.ports, "--join", token)
        self.banner()

    def call(self, method, path, body=None, level="global_quorum"):
        """Sends one request over a new, strictly verified connection."""
        context = ssl.create_default_context(cafile=self.certs / "ca.pem")
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        connection = http.client.HTTPSConnection("127.0.0.1", self.http, context=context, timeout=60)
        with contextlib.closing(connection):
            headers = {"Authorization": f"Bearer {KEY_ID}.{SECRET}", "Atoll-Consistency": level}
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise OSError(f"{method} {path} on {self.name} returned {response.status}: {text}")
        return text

    def write(self):
        path, value = f"/v1/data/test/registers/{self.name}", str(time.time())
        self.call("PUT", path, value)
        check(self.call("GET", path) == value, f"{self.name} returned a stale value")
        return True

    def metric(self, name):
        lines = self.call("GET", "/metrics").splitlines()
        return next(float(line.split()[-1]) for line in lines if line.startswith(f"atoll_{name}"))

    def contents(self):
        return [path.read_text() for path in self.files]

    def wait_for_renewal(self):
        before = self.contents()
        until(f"{self.name} renews", lambda: not set(before) & set(self.contents()))

    def wait_for_failure(self, cause):
        until("the metric reports the failure", lambda: self.metric("certificate_renewal_failing"))
        problems = self.call("GET", "/v1/cluster/status")
        check(f"certificates of {self.name} cannot be renewed" in problems, problems)
        workers = self.call("GET", "/v1/cluster/workers")
        check(cause in workers, workers)


def wait_for_cluster(members):
    for member in members:
        until(f"{member.name} writes", member.write)


def load(member):
    """Writes and reads for two lifetimes, without retries."""
    requests, end = 0, time.monotonic() + 2 * LIFETIME
    while time.monotonic() < end:
        member.write()
        requests += 2
        time.sleep(0.05)
    check(member.metric("certificate_expiry_timestamp_seconds") > time.time(), "the node certificate expired")
    return requests


@case
def renewal(sandbox):
    members = [Member(sandbox, name) for name in ("main-1", "eu-1", "eu-2", "edge-1")]
    first, holder, keyless, edge = members
    first.create()
    holder.join(first)
    keyless.join(first, "--no-ca-key")
    edge.join(first, "--secondary")
    custody = [member.name for member in members if (member.certs / "ca.key").exists()]
    check(custody == ["main-1", "eu-1"], f"{custody} have the CA key")

    note("renewing under load")
    with ThreadPoolExecutor() as pool:
        requests = sum(pool.map(load, members))

    note("stopping the whole cluster until all certificates have expired")
    for member in (first, holder, keyless):
        member.kill()
    edge.wait_for_failure("start a node that has ca.key")
    edge.kill()
    time.sleep(LIFETIME)
    for member in (edge, keyless):
        member.process = member.spawn()
    time.sleep(8)
    # The first node stays down.
    holder.start()
    wait_for_cluster([holder, keyless, edge])
    edge.wait_for_renewal()
    holder.cli("invite", "--region", "eu")

    note("revoking a node that has the CA key, and one that does not")
    for member in (first, edge):
        for target in (holder, keyless):
            target.cli("certs", "revoke", member.name, "--dir", target.certs)
    edge.wait_for_failure("was revoked")
    edge.kill()
    time.sleep(LIFETIME)
    edge.cli("serve", edge.dir, error="was revoked")
    rejected = holder.metric("revoked_connections")
    first.start()
    until("the revoked node is rejected", lambda: holder.metric("revoked_connections") > rejected)
    peers = json.loads(holder.call("GET", "/v1/cluster/status"))["peers"]
    check(all(peer["link"] == "down" for peer in peers), peers)
    return f"{requests} requests during renewals"


@case
def rotation(sandbox):
    members = [Member(sandbox, name) for name in ("main-1", "edge-1")]
    first, edge = members
    first.create()
    edge.join(first, "--no-ca-key")

    note("rotating the CA")
    first.cli("certs", "init", "--cluster", first.settings()["cluster"][0], "--add", "--dir", first.certs)
    first.cli("config", "reload")
    first.cli("config", "share-secrets")
    check(not (edge.certs / "ca.key").exists(), "a node without the CA key received the new key")
    for member in (edge, first):
        common = ["--force", "--dir", first.certs]
        first.cli("certs", "issue", "--region", member.region, "--node", member.name, *common)
        first.cli("certs", "https", "--host", "localhost,127.0.0.1", *common)
        if member is edge:
            for name in ("edge-1.key", "edge-1.pem", "https.key", "https.pem"):
                shutil.copy(first.certs / name, edge.certs)
        member.cli("config", "reload")
    first.cli("certs", "retire", "--dir", first.certs)
    first.cli("config", "reload")
    first.cli("config", "share-secrets")
    wait_for_cluster(members)

    note("evicting a region whose certificates then expire")
    lost = Member(sandbox, "lost-1")
    lost.join(first, "--no-ca-key")
    lost.wait_for_renewal()
    lost.kill()
    time.sleep(LIFETIME + 1)
    first.cli("region", "evict", "lost", "--yes")
    lost.cli("serve", lost.dir, error="cannot be renewed")
    return "the new CA renews certificates, except those of a removed node"


@case
def faults(sandbox):
    libraries = glob.glob("/usr/lib/*/datefudge/datefudge.so")
    if not libraries:
        raise Skipped("datefudge is not installed")
    node = Member(sandbox, "main-1")
    node.create()

    note("filling the disk of the certificates")
    saved = shutil.copytree(node.certs, node.home / "saved")
    node.kill()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "none", node.certs]).returncode:
        raise Skipped("cannot mount a tmpfs")
    sandbox.callback(subprocess.run, ["umount", "--lazy", node.certs])
    shutil.copytree(saved, node.certs, dirs_exist_ok=True)
    with contextlib.suppress(OSError):
        (node.certs / "filler").write_bytes(bytes(1 << 20))
    before = node.contents()
    node.start()
    node.wait_for_failure("No space left")
    node.start()
    check(node.write() and node.contents() == before, "a failed renewal changed the certificates")
    (node.certs / "filler").unlink()
    until("the failure clears", lambda: node.contents() != before and not node.metric("certificate_renewal_failing"))

    note("starting with keys whose certificates were not written")
    node.kill()
    for path in node.files:
        path.unlink()
    node.start()
    node.write()

    note("using an HTTPS certificate from an offline CA")
    node.cli("certs", "init", "--cluster", "other", "--dir", "offline")
    node.cli("certs", "https", "--host", "example.org", "--days", 1, "--dir", "offline")
    for name in ("https.key", "https.pem"):
        shutil.copy(node.home / "offline" / name, node.certs)
    before = node.contents()
    node.start(ATOLL_CERTIFICATE_LIFETIME="30d")
    check(set(before) & set(node.contents()) == {before[1]}, "exactly the node certificate must be renewed")
    node.kill()

    note("correcting the clock of a new cluster, and setting wrong clocks later")

    def clock(years_ahead):
        return {"LD_PRELOAD": libraries[0], "DATEFUDGE": str(-years_ahead * 365 * 86400)}

    for created, restarted in ((2, 0), (-2, 0), (0, 5), (0, -2)):
        node = Member(sandbox, f"clock{created}{restarted}")
        node.create(**clock(created))
        before = node.files[1].read_text()
        node.start(**clock(restarted))
        check(node.files[1].read_text() != before, "the clock had no effect")
        node.call("GET", "/health/live")
        node.kill()
    return "certificates survive a full disk, crashes and wrong clocks"
