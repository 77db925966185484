"""A cluster with all features, its load and its checks. The soak and upgrade tests share it."""

import copy
import os
import random
import re
import secrets
import socket
import threading
import time
import traceback
import urllib.request
from unittest import mock

from cases import search
import servers
from cases.backups import restore
from cluster import FIRST_PORT, LAST_PORT, Failed, client, free_ports
from cases.dns_routing import QUERY, ZONE
from cases.encryption import KEY_FILES, new_keys
from cases.feed import Consumer
from cases.handlers import CART
from harness import check, check_equal, cli, note, request, table
from cases.soak_load import RETRY_SECONDS, TICKETS, Contention, Objects, Records, call, retry
from cases.sso import TLS, Browser, Mock
from cases.storage import ColdStore, storage

# EAST has three nodes, and SOUTH is a secondary.
FOUNDERS = EAST, WEST, SOUTH = "us-east", "eu-west", "ap-south"
AUDIT = "[audit]\ndata = true\n"
# The arguments that select each backup, and the data sets that are restored from it.
BACKUPS = (["main"], ("shop", "photos")), (["placed", "--placement", "atlantic"], ("patients", "scans"))

# Metrics that must be positive at some point, as evidence that the features had an effect.
FEATURE_METRICS = """access_log_delivered_records_total bounded_decrements_total encryption_enabled
lifecycle_expirations_total lifecycle_transitions_total link_hubs merges_total object_lock_rejections_total
placement_requests_total secondary_forwarded_writes_total""".split()
FORBIDDEN_METRICS = {"link_digest_mismatches", "protocol_violations_total", "merge_failures_total", "sink_dead_letters"}


class AllFeatures:
    def __init__(self, sandbox, rate):
        self.sandbox, self.failures, self.replaced = sandbox, [], set()
        self.metrics, self.required_metrics = set(), set(FEATURE_METRICS)
        self.stopped, self.threads, self.feed = threading.Event(), [], Consumer()
        self.shop, self.photos = Records("shop", 0.4 * rate), Objects("photos", 0.12 * rate)
        # The archive is written once, so its objects must survive all faults.
        self.archive, self.contention = Objects("archive", 0), Contention(0.05 * rate)
        self.datasets = [
            self.shop,
            Records("accounts", 0.1 * rate, ("global_quorum", "strong"), in_tenant=True),
            Records("patients", 0.1 * rate),
            self.photos,
            Objects("history", 0.03 * rate, in_tenant=True),
            Objects("scans", 0.03 * rate),
            Objects("locked", 0.02 * rate, is_locked=True),
            self.archive,
        ]

    def attempt(self, function, *arguments):
        """Records a failure instead of raising it, so that one run reports all problems."""
        try:
            function(*arguments)
            return True
        except Exception as error:
            self.failures.append(f"{function.__name__}: {error}")
            note(f"FAILED {function.__name__}: {error if isinstance(error, Failed) else traceback.format_exc()}")
            return False

    def repeat(self, interval, function, *arguments):
        """Calls `function` in a new thread, on average once per `interval()` seconds."""

        def run():
            started = time.monotonic()
            while not self.stopped.wait(started + random.uniform(0.5, 1.5) * interval() - time.monotonic()):
                started = time.monotonic()
                self.attempt(function, *arguments)

        self.threads.append(threading.Thread(target=run, daemon=True))
        self.threads[-1].start()

    # Setup

    def start_cluster(self, name, atoll, tables, objects, backup_options, hubs, added=(), over_relay=False, schemes=None):
        """Creates the cluster, and restarts it with security, the relay and the addresses of the `added` regions."""
        sandbox, regions = self.sandbox, (*FOUNDERS, *added)
        self.cold, self.provider = ColdStore(sandbox), Mock(sandbox)

        def prepare(cluster):
            self.cold.configure(cluster)
            cluster.schemes = schemes or {}
            new_keys(cluster)
            cluster.http += ", request_timeout_ms = 15000"
            self.all_nodes = [node for node in cluster.nodes if node.region == EAST or node.name.endswith("-1")]
            for node in self.all_nodes:
                node.options = 'disks = [{ path = "disk1" }, { path = "disk2" }, { path = "disk3", class = "warm" }]\n'
            cluster.atoll, cluster.regions, cluster.hubs, cluster.objects = atoll, FOUNDERS, hubs, objects
            cluster.nodes = [node for node in self.all_nodes if node.region in FOUNDERS]

        cluster = self.cluster = sandbox.cluster(name, KEY_FILES + tables + AUDIT, regions, 3, 4, prepare=prepare)
        # An unfinished initial resync would wait for the `added` regions after the restart.
        for node in cluster.nodes:
            retry(f"{node.name} has finished its initial resync", lambda: node.get("/health/region"))
        cluster.converge()
        cluster.kill_all()
        self.nodes, self.first, ca = cluster.nodes, cluster.nodes[0], str(cluster.certificates / "ca.pem")
        cluster.regions, cluster.nodes = regions, self.all_nodes
        cluster.run("key", "init", "--dir", cluster.certificates)
        cluster.run("certs", "https", "--host", "127.0.0.1", "--dir", cluster.certificates)
        cluster.tables += "[https]\n" + self.provider.tables + self.start_destinations(backup_options)
        cluster.tables += f'[dns]\nzone = "{ZONE}"\nca_file = "{ca}"\nprobe_interval_ms = 5000\n' + table("dns.server", name="ns.example.org")
        cluster.tables += "".join(table("dns.region", id=region) for region in FOUNDERS)
        cluster.write_config()
        if over_relay:
            cluster.start_relay()
        # Transparent huge pages add about 200 MiB of untouched memory, in which a leak could hide.
        sandbox.enter_context(mock.patch.dict(os.environ, ATOLL_CA=ca, AWS_CA_BUNDLE=ca, MIMALLOC_ALLOW_THP="0"))
        TLS.load_verify_locations(ca)
        urllib.request.install_opener(urllib.request.build_opener(urllib.request.HTTPSHandler(context=TLS)))
        sandbox.callback(urllib.request.install_opener, None)
        for node in cluster.nodes:
            node.url, node.s3_url = (url.replace("http:", "https:") for url in (node.url, node.s3_url))
        for node in self.nodes:
            cluster.start_node(node)
        for node in self.nodes:
            retry(f"{node.name} is healthy", lambda: node.get("/health/region"))
        self.dns_port, status = free_ports(2, random.randrange(FIRST_PORT, LAST_PORT - 1000))
        self.dns_options = "--listen", f"127.0.0.1:{self.dns_port}", "--status-listen", f"127.0.0.1:{status}"
        self.start_dns(atoll)

    def start_dns(self, atoll):
        self.dns = self.sandbox.spawn(atoll, "dns", "serve", "--config", self.cluster.config, *self.dns_options)

    def start_destinations(self, backup_options):
        """Starts the sinks, and returns the tables of the sinks and backups."""
        sandbox, webhook = self.sandbox, servers.Webhook(self.sandbox)
        self.sinks = {"webhook": webhook, "nats": servers.Nats(sandbox), "kafka": servers.Kafka(sandbox)}
        self.backups, options = sandbox.directory / "backups", backup_options | {"key_file": sandbox.file("backup.key", secrets.token_hex(32))}
        return (
            table("sink", name="webhook", url=webhook.url, secret_file=sandbox.file("webhook.secret", webhook.secret))
            + "".join(table("sink", name=name, url=self.sinks[name].url) for name in ("nats", "kafka"))
            + table("backup", name="main", target=self.backups / "main", region=EAST, **options)
            + table("backup", name="placed", target=self.backups / "placed", region=WEST, placement="atlantic", **options)
        )

    def admin(self, *arguments, done=None):
        """Repeats a command until it succeeds, or fails with the message `done`."""

        def run():
            try:
                return [cli(self.first, *arguments)]
            except Failed as error:
                if done and done in str(error):
                    return [""]
                note(f"retrying: {' '.join(str(error).split())}")
                raise OSError(error) from None

        return retry("the command succeeds", run)[0]

    def create_keys(self):
        def create(*arguments):
            return re.search(r"\w+\.[\w-]{30,}", self.admin("key", "create", *arguments, "--role", "admin", "--wait"))[0]

        os.environ["ATOLL_KEY"] = root = create("root", "--auth-key", self.cluster.certificates / "auth.key")
        tenant = create("ada", "--tenant", "acme")
        self.keys = root, tenant
        for node in self.all_nodes:
            self.sign_in(node)
        self.first.s3, self.first.tenant.s3 = (client(self.first.s3_url, 10, key) for key in (root, tenant))
        self.wait_for_links()

    def sign_in(self, node):
        """Sends the root key with the requests to `node`, and the tenant's key with those to `node.tenant`."""
        node.tenant = copy.copy(node)
        for user, key in zip((node, node.tenant), self.keys):
            user.headers, user.s3_once = {"Authorization": f"Bearer {key}"}, client(node.s3_url, 1, key)

    def create_data(self):
        self.admin("handler", "add", "cart", CART)
        for command in (
            f"region demote {SOUTH} --primary {WEST} --takeover-after-ms 5000",
            f"placement create atlantic {EAST} {WEST} --partitions 2",
            "namespace put patients --placement atlantic",
            "namespace put acme/ --quota-bytes 10GiB --rate 10000",
            f"namespace put acme/accounts --home-region {WEST}",
            "namespace put carts --conflict-policy custom:cart",
            "kms create payroll",
            "kms create payroll --tenant acme",
            *(f"bucket create {name}" for name in ("photos", "archive", "logs", "locked", "scans --placement atlantic")),
            "bucket lock locked --enable",
            "bucket search-index photos enable",
            "bucket logging photos --target logs --grant",
        ):
            self.admin(*command.split(), done="already")
        call(self.first, "PUT", "shared/bounded_counters/%7Bsale%7D", {"value": TICKETS})
        s3, tenant = self.first.s3, self.first.tenant.s3
        tenant.create_bucket(Bucket="history")
        tenant.put_bucket_versioning(Bucket="history", VersioningConfiguration={"Status": "Enabled"})
        for user, bucket, action in (
            (s3, "photos", {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 3}}),
            (s3, "logs", {"Expiration": {"Days": 1}}),
            (s3, "archive", {"Transitions": [{"Days": 1, "StorageClass": "STANDARD_IA"}, {"Days": 20, "StorageClass": "GLACIER_IR"}]}),
            (s3, "locked", {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}),
            (tenant, "history", {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}),
        ):
            user.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [{"Status": "Enabled", "Filter": {}, **action}]})
        rules = [{"QueueArn": f"arn:atoll:sqs:::{name}", "Events": ["s3:ObjectCreated:*"]} for name in self.sinks]
        s3.put_bucket_notification_configuration(Bucket="photos", NotificationConfiguration={"QueueConfigurations": rules})
        while self.archive.free:
            self.archive.step(self.first)
        self.admin("digest", "--wait", RETRY_SECONDS)

    def start_load(self, node):
        for data in *self.datasets, self.contention:
            if data.rate:
                self.repeat(lambda data=data: len(self.nodes) / data.rate, data.step, node)

    def stop_load(self):
        self.stopped.set()
        while self.threads:
            self.threads.pop().join()
        self.stopped.clear()

    # Checks under load

    def wait_for_links(self):
        for node in self.nodes:
            if not self.attempt(check, node.process.poll() is None, f"{node.name} exited with status {node.process.returncode}"):
                self.cluster.start_node(node)
        for node in self.nodes:
            retry(f"{node.name} is connected", node.is_connected)

    def wait_for_redundancy(self):
        for node in self.nodes:
            retry(f"{node.name} has all chunks", lambda: not node.status()["missing_chunks"])
            retry(f"{node.region} has repaired its packs", lambda: not any(map(storage(node).get, ("lost_packs", "degraded_stripes"))))

    def verify_writes(self, all_keys=False):
        nodes = [random.choice(self.cluster.nodes_of(region)) for region in {node.region for node in self.nodes}]
        for data in self.datasets:
            self.attempt(data.verify, nodes, all_keys or isinstance(data, Records))

    def use_services(self):
        with socket.socket(type=socket.SOCK_DGRAM) as resolver:
            resolver.settimeout(5)
            resolver.connect(("127.0.0.1", self.dns_port))
            retry("the global name resolves", lambda: resolver.send(QUERY) and socket.inet_aton("127.0.0.1") in resolver.recv(512))
        Browser().sign_in(f"{self.first.url}/v1/auth/login?provider=mock", self.provider)
        call(self.first, "GET", "photos/search?q=tag.test%3Dsoak")
        # The mock Kafka cluster retains only a few megabytes.
        self.sinks["kafka"].messages()
        for node in self.nodes:
            self.record_metrics(node)

    def record_metrics(self, node):
        page = retry(f"{node.name} returns its metrics", lambda: request(node, "GET", "/metrics").read().decode())
        self.metrics |= set(re.findall(r"^atoll_(\w+).* [1-9]\S*$", page, re.MULTILINE))

    def read_feed(self):
        retry("the feed has caught up", lambda: [self.feed.read(self.first)])

    # Final checks

    def run_checks(self, *checks):
        for function in checks:
            if self.attempt(function):
                note(f"ok {function.__name__}")

    def digests_agree(self):
        note(self.cluster.run("digest", "--config", self.cluster.config, "--wait", RETRY_SECONDS))

    def every_node_has_every_write(self):
        results = [self.attempt(data.verify, self.nodes, True) for data in self.datasets]
        check(all(results) and all(data.verified and not data.lost for data in self.datasets), "some data sets are wrong or empty")

    def shared_records_are_exact(self):
        self.contention.verify(self.nodes)

    def feed_is_complete(self):
        self.read_feed()
        check_equal("replica from the feed", self.feed.replica, self.shop.rows())

    def sinks_have_every_upload(self):
        def is_complete():
            objects = [message["Records"][0]["s3"]["object"] for message in sink.messages()]
            if missing := self.photos.uploads - {(found["key"], found["eTag"]) for found in objects}:
                raise ValueError(f"{len(missing)} are missing, including {min(missing)}")
            return True

        for name, sink in self.sinks.items():
            retry(f"{name} has all {len(self.photos.uploads)} events", is_complete)

    def search_finds_every_object(self):
        expected = {str(key) for key, (_, state) in self.photos.expected.items() if state}
        for node in self.nodes:
            retry(f"the search on {node.name} is exact", lambda: {found["key"] for found in search.results(node, "", "tag.test=soak")} == expected)

    def backups_restore(self):
        for backup, _ in BACKUPS:
            self.admin("backup", "create", *backup)
            cli(self.first, "backup", "verify", *backup)
        self.restore_copies(self.datasets, "copy")

    def restore_copies(self, datasets, suffix, points=None):
        """Restores data sets under new names and compares them. `points` has a time for each backup."""
        for backup, names in BACKUPS:
            options = ("--at", points[backup[0]]) if points else ()
            for data in (copy.copy(data) for data in datasets if data.name in names):
                restore(self.first, *backup, "--namespace", data.name, "--into", f"{data.name}-{suffix}", *options)
                data.name += f"-{suffix}"
                data.wait_for(self.first, list(data.expected))

    def metrics_confirm_coverage(self):
        self.use_services()
        check(not (found := self.metrics & FORBIDDEN_METRICS), f"metrics that must be zero: {found}")
        check(not (missing := self.required_metrics - self.metrics), f"metrics that were always zero: {missing}")
        for tier in "hot", "warm", "cold":
            retry(f"the {tier} tier has packs", lambda: storage(self.first)[tier]["physical_bytes"])

    def checker_detects_losses(self):
        """Reverts an increment and deletes an object without updating the expected state."""
        call(self.first, "POST", "shop/counters/%7B0%7D", {"add": -1})
        self.first.s3.delete_object(Bucket="archive", Key="0")
        for data in self.shop, self.archive:
            retry(f"the loss in {data.name} is detected", lambda: list(data.differences(self.first, [0, 1])) == [0])

    def logs_are_clean(self):
        for node in self.nodes:
            check(not (found := re.findall(".*panicked.*", node.log.read_text())), f"{node.name}: {found[:3]}")
            # A replaced node has lost its audit log.
            if node not in self.replaced:
                self.cluster.run("audit", "verify", "--data", node.data, "--auth-key", self.cluster.certificates / "auth.key")
