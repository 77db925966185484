"""Runs mixed load and faults on a cluster with all features. See docs/internals/testing.md."""

import collections
import contextlib
import copy
import itertools
import os
import random
import re
import secrets
import shutil
import signal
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
from harness import MIB, case, check, check_equal, cli, note, request, table
from cases.soak_load import RETRY_SECONDS, TICKETS, Contention, Objects, Records, call, retry
from cases.soak_usage import PLATEAU_SECONDS_MIN, Usage, disk_usage, process_usage
from cases.sso import TLS, Browser, Mock
from cases.storage import ColdStore, destroy, shard_files, storage

# EAST has three nodes, and SOUTH is a secondary.
FOUNDERS = EAST, WEST, SOUTH = "us-east", "eu-west", "ap-south"
# The share of the run after which each further region is added.
ADDED = {"sa-east": 0.08, "af-south": 0.2}
HUBS = {SOUTH: [WEST, EAST], "af-south": [EAST, WEST]}
# A restart would hide a leak.
NEVER_KILLED = ("us-east-1", "sa-east-1")

# Small caches and short retention periods let the usage level off within minutes.
OBJECTS = "lifecycle_day_ms = 60000, lifecycle_interval_ms = 20000, garbage_grace_ms = 120000, access_log_interval_ms = 20000"
BACKUP = {"interval_ms": 15_000, "snapshot_interval_ms": 120_000, "retention_ms": 180_000}
SCRUB_SECONDS = 120
TABLES = f"""{KEY_FILES}
[replication]
heartbeat_interval_ms = 1000
feed_retention_ms = 300000
[storage]
block_cache_bytes = {4 * MIB}
memtable_bytes = {8 * MIB}
read_cache_bytes = {2 * MIB}
scrub_interval_ms = {SCRUB_SECONDS * 1000}
conflict_log_retention_ms = 120000
idempotency_retention_ms = {(RETRY_SECONDS + 120) * 1000}
pack_after_ms = 20000
pack_interval_ms = 10000
repair_after_ms = 60000
[audit]
data = true
"""

# Metrics that must be positive at some point, as evidence that features and faults had an effect.
REQUIRED_METRICS = """access_log_delivered_records_total bounded_decrements_total chunks_corrupt_total conflicts_total
encryption_enabled lifecycle_expirations_total lifecycle_transitions_total link_hubs merges_total
object_lock_rejections_total placement_requests_total resync_rows_total secondary_forwarded_writes_total
shards_repaired_bytes_total""".split()
FORBIDDEN_METRICS = {"link_digest_mismatches", "protocol_violations_total", "merge_failures_total", "sink_dead_letters"}


def corrupt(path, size):
    """Overwrites a few places in the first `size` bytes of a file, unless it has been deleted."""
    with contextlib.suppress(FileNotFoundError), open(path, "r+b") as file:
        for offset in range(size // 8, size - 8, size // 4 + 1):
            file.seek(offset)
            file.write(os.urandom(8))


def file_sizes(paths):
    sizes = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            sizes[path] = os.path.getsize(path)
    return sizes


class Soak:
    def __init__(self, sandbox):
        self.sandbox, self.seconds, rate = sandbox, sandbox.options.duration, sandbox.options.rate
        self.failures, self.faults, self.metrics = [], collections.Counter(), set()
        self.stopped, self.threads, self.feed = threading.Event(), [], Consumer()
        self.corrupted_at = 0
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

    def start_cluster(self):
        """Creates the cluster, and restarts it with security, the relay and the future regions' addresses."""
        sandbox = self.sandbox
        self.cold, self.provider = ColdStore(sandbox), Mock(sandbox)

        def prepare(cluster):
            self.cold.configure(cluster)
            new_keys(cluster)
            cluster.http += ", request_timeout_ms = 15000"
            self.all_nodes = [node for node in cluster.nodes if node.region == EAST or node.name.endswith("-1")]
            for node in self.all_nodes:
                node.options = 'disks = [{ path = "disk1" }, { path = "disk2" }, { path = "disk3", class = "warm" }]\n'
            cluster.regions, cluster.hubs, cluster.objects = FOUNDERS, HUBS, OBJECTS
            cluster.nodes = [node for node in self.all_nodes if node.region in FOUNDERS]

        cluster = self.cluster = sandbox.cluster("soak", TABLES, (*FOUNDERS, *ADDED), 3, 4, prepare=prepare)
        cluster.kill_all()
        self.nodes, self.first, ca = cluster.nodes, cluster.nodes[0], str(cluster.certificates / "ca.pem")
        cluster.regions, cluster.nodes = (*FOUNDERS, *ADDED), self.all_nodes
        cluster.run("key", "init", "--dir", cluster.certificates)
        cluster.run("certs", "https", "--host", "127.0.0.1", "--dir", cluster.certificates)
        cluster.tables += "[https]\n" + self.provider.tables + self.start_destinations()
        cluster.tables += f'[dns]\nzone = "{ZONE}"\nca_file = "{ca}"\nprobe_interval_ms = 5000\n' + table("dns.server", name="ns.example.org")
        cluster.tables += "".join(table("dns.region", id=region) for region in FOUNDERS)
        cluster.write_config()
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
        listen = "--listen", f"127.0.0.1:{self.dns_port}", "--status-listen", f"127.0.0.1:{status}"
        self.dns = sandbox.spawn(cluster.atoll, "dns", "serve", "--config", cluster.config, *listen)

    def start_destinations(self):
        """Starts the sinks, and returns the tables of the sinks and backups."""
        sandbox, webhook = self.sandbox, servers.Webhook(self.sandbox)
        self.sinks = {"webhook": webhook, "nats": servers.Nats(sandbox), "kafka": servers.Kafka(sandbox)}
        self.backups, options = sandbox.directory / "backups", BACKUP | {"key_file": sandbox.file("backup.key", secrets.token_hex(32))}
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
        for node in self.all_nodes:
            node.tenant = copy.copy(node)
            for user, key in (node, root), (node.tenant, tenant):
                user.headers, user.s3_once = {"Authorization": f"Bearer {key}"}, client(node.s3_url, 1, key)
        self.first.s3, self.first.tenant.s3 = (client(self.first.s3_url, 10, key) for key in (root, tenant))
        self.wait_for_links()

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

    # Faults

    def outage(self, description):
        seconds = random.uniform(0.3, 1) * min(30, self.seconds / 20)
        note(f"{description} for {seconds:.0f} s")
        time.sleep(seconds)

    def victims(self, in_east):
        return [node for node in self.nodes if node.name not in NEVER_KILLED and (node.region == EAST) == in_east]

    def kill(self, *nodes):
        for node in nodes:
            node.kill()
        self.outage(f"killed {' and '.join(node.name for node in nodes)}")
        for node in nodes:
            self.cluster.start_node(node)

    @contextlib.contextmanager
    def cut(self, region, others, *options):
        try:
            for other in others:
                self.cluster.run("wan", "cut", region, other, *options, "--control", self.cluster.control)
            self.outage(" ".join(["cut", region, "from", *others, *options]))
            yield
        finally:
            for other in others:
                self.cluster.run("wan", "heal", region, other, "--control", self.cluster.control)

    def kill_node_and_region(self):
        self.kill(random.choice(self.victims(True)), random.choice(self.victims(False)))

    def kill_majority(self):
        self.kill(*self.victims(True))

    def freeze_node(self):
        """Suspends a node whose memory is checked. The node receives a burst of work when it resumes."""
        node = random.choice([node for node in self.nodes if node.name in NEVER_KILLED])
        node.process.send_signal(signal.SIGSTOP)
        self.outage(f"froze {node.name}")
        node.process.send_signal(signal.SIGCONT)

    def cut_one_direction(self):
        hub = random.choice((EAST, WEST))
        source, target = random.sample([hub, random.choice([node.region for node in self.nodes if node.region != hub])], 2)
        with self.cut(source, [target], "--one-way"):
            pass

    def isolate_and_kill(self):
        """Kills a node while its region has the only copy of acknowledged writes."""
        node = random.choice(self.victims(True) + self.victims(False))
        with self.cut(node.region, [region for region in self.cluster.regions if region != node.region]):
            self.kill(node)

    def corrupt_objects(self):
        nodes = random.choice(self.cluster.nodes_of(EAST)), random.choice([node for node in self.nodes if node.region != EAST])
        # Only one region is corrupted at a time, and only data that has been replicated.
        node = nodes[self.faults["corrupt_objects"] % 2]
        segments = [f"{path}/{name}" for path, _, names in os.walk(node.data) if path.endswith("/chunks") for name in names]
        sizes = file_sizes(segments + shard_files(node.data))
        self.verify_writes()
        self.wait_for_redundancy()
        for path, size in sizes.items():
            corrupt(path, size)
        self.corrupted_at = time.monotonic()
        self.outage(f"corrupted {len(sizes)} segments and shards of {node.name}; waiting")
        for data in self.datasets:
            data.wait_for(node, list(data.expected))

    def wipe_object_disks(self):
        self.wait_for_redundancy()
        destroy(node := random.choice(self.victims(True)))
        self.outage(f"wiped the object disks of {node.name}; waiting")

    def corrupt_database(self):
        """Corrupts the SST files of a running node, and then replaces the node as the manual describes."""
        self.wait_for_redundancy()
        node = random.choice(self.victims(True))
        for path, size in (sizes := file_sizes(node.data.glob("db/*.sst"))).items():
            corrupt(path, size)
        self.outage(f"corrupted {len(sizes)} SST files of {node.name}; delaying its replacement")
        node.kill()
        shutil.rmtree(node.data)
        self.admin("node", "remove", node.name, done="is not a member")
        self.cluster.start_node(node)
        self.admin("node", "add", node.name)

    def add_region(self):
        (node,) = self.cluster.nodes_of(list(ADDED)[self.faults["add_region"]])
        note(f"adding {node.region}")
        self.cluster.run("certs", "issue", "--region", node.region, "--node", node.name, "--dir", self.cluster.certificates)
        self.cluster.start_node(node)
        self.admin("region", "add", node.region)
        self.nodes.append(node)
        self.wait_for_links()
        self.verify_writes(all_keys=True)
        self.start_load(node)

    # The main loop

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
            page = retry(f"{node.name} returns its metrics", lambda: request(node, "GET", "/metrics").read().decode())
            self.metrics |= set(re.findall(r"^atoll_(\w+).* [1-9]\S*$", page, re.MULTILINE))

    def read_feed(self):
        retry("the feed has caught up", lambda: [self.feed.read(self.first)])

    def sample(self):
        for node in self.nodes:
            self.usage.record(node.name, process_usage(node.process) | disk_usage(node.data))
        self.usage.record("dns", process_usage(self.dns))
        self.usage.record("backups", disk_usage(self.backups))
        self.usage.record("cold-store", disk_usage(self.cold.directory / "backups"))

    def summary(self):
        return f"{sum(data.verified for data in self.datasets)} writes verified in every region, {self.faults.total()} faults"

    def run(self):
        """Injects faults under load until the time is up and each kind of fault has occurred."""
        self.usage = Usage(self.sandbox.enter_context(open(self.sandbox.options.samples, "w", buffering=1)))
        self.sandbox.callback(self.stopped.set)
        self.sample()
        self.repeat(lambda: 10, self.sample)
        self.repeat(lambda: 10, self.read_feed)
        for node in self.nodes:
            self.start_load(node)
        kinds = [
            self.kill_node_and_region, self.cut_one_direction, self.isolate_and_kill, self.corrupt_objects,
            self.kill_majority, self.wipe_object_disks, self.corrupt_database, self.freeze_node,
        ]
        schedule = itertools.cycle(kinds)
        while self.usage.elapsed() < self.seconds or self.faults.total() < len(kinds) + len(ADDED):
            time.sleep(min(20, self.seconds / 60))
            due = sum(self.usage.elapsed() >= share * self.seconds for share in ADDED.values())
            fault = self.add_region if self.faults["add_region"] < due else next(schedule)
            for step in fault, self.wait_for_links, self.verify_writes, self.use_services:
                self.attempt(step)
            self.faults[fault.__name__] += 1
            latest = ", ".join(f"{column} {value:.0f}" for column, value in self.usage.samples[self.first.name][-1].items())
            note(f"{self.summary()}, {len(self.failures)} failures; {self.first.name}: {latest}")
        self.stopped.set()
        for thread in self.threads:
            thread.join()
        note(f"faults: {dict(self.faults)}; sales from the shared counters: {len(self.contention.sales)}")

    # Final checks

    def usage_levels_off(self):
        self.usage.check_plateau(self.seconds, {node.name for node in self.nodes} - set(NEVER_KILLED))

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
        for backup, names in (["main"], ("shop", "photos")), (["placed", "--placement", "atlantic"], ("patients", "scans")):
            self.admin("backup", "create", *backup)
            cli(self.first, "backup", "verify", *backup)
            for data in (copy.copy(data) for data in self.datasets if data.name in names):
                restore(self.first, *backup, "--namespace", data.name, "--into", f"{data.name}-copy")
                data.name += "-copy"
                data.wait_for(self.first, list(data.expected))

    def metrics_confirm_coverage(self):
        self.use_services()
        check(not (found := self.metrics & FORBIDDEN_METRICS), f"metrics that must be zero: {found}")
        check(not (missing := set(REQUIRED_METRICS) - self.metrics), f"metrics that were always zero: {missing}")
        for tier in "hot", "warm", "cold":
            retry(f"the {tier} tier has packs", lambda: storage(self.first)[tier]["physical_bytes"])

    def checker_detects_losses(self):
        """Reverts an increment and deletes an object without updating the expected state."""
        call(self.first, "POST", "shop/counters/%7B0%7D", {"add": -1})
        self.first.s3.delete_object(Bucket="archive", Key="0")
        for data in self.shop, self.archive:
            retry(f"the loss in {data.name} is detected", lambda: list(data.differences(self.first, [0, 1])) == [0])

    def data_directories_are_intact(self):
        # Access logs must be delivered first, and corrupt data that no client reads must be scrubbed.
        time.sleep(max(30, self.corrupted_at + SCRUB_SECONDS * 2 - time.monotonic()))
        self.wait_for_redundancy()
        self.cluster.stop_and_verify()

    def logs_are_clean(self):
        for node in self.nodes:
            check(not (found := re.findall(".*panicked.*", node.log.read_text())), f"{node.name}: {found[:3]}")
            # A replaced node has lost its audit log.
            if node not in self.victims(True):
                self.cluster.run("audit", "verify", "--data", node.data, "--auth-key", self.cluster.certificates / "auth.key")


@case
def soak(sandbox):
    test = Soak(sandbox)
    note(f"data and logs are in {sandbox.directory}, and samples in {sandbox.options.samples}")
    test.start_cluster()
    test.create_keys()
    test.create_data()
    test.attempt(test.run)
    for final_check in (
        test.usage_levels_off, test.digests_agree, test.every_node_has_every_write, test.shared_records_are_exact,
        test.feed_is_complete, test.sinks_have_every_upload, test.search_finds_every_object, test.backups_restore,
        test.metrics_confirm_coverage, test.checker_detects_losses, test.data_directories_are_intact, test.logs_are_clean,
    ):
        if test.attempt(final_check):
            note(f"ok {final_check.__name__}")
    check(not test.failures, "\n  ".join([f"{len(test.failures)} failures; {test.summary()}", *test.failures[:20]]))
    return test.summary() + ("; usage leveled off" if test.seconds >= PLATEAU_SECONDS_MIN else "; too short to check the usage")
