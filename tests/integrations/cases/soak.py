"""Runs mixed load and faults on a cluster with all features. See docs/internals/testing.md."""

import collections
import contextlib
import itertools
import os
import random
import shutil
import signal
import time

from cases.all_features import EAST, SOUTH, WEST, AllFeatures
from harness import MIB, case, check, cli, note
from cases.soak_load import RETRY_SECONDS
from cases.soak_usage import PLATEAU_SECONDS_MIN, Usage, cache_usage, disk_usage, process_usage
from cases.storage import destroy, shard_files

# The share of the run after which each further region is added.
ADDED = {"sa-east": 0.08, "af-south": 0.2}
HUBS = {SOUTH: [WEST, EAST], "af-south": [EAST, WEST]}
# A restart would hide a leak.
NEVER_KILLED = ("us-east-1", "sa-east-1")

# Small caches and short retention periods let the usage level off within minutes.
OBJECTS = "lifecycle_day_ms = 60000, lifecycle_interval_ms = 20000, garbage_grace_ms = 120000, access_log_interval_ms = 20000"
BACKUP = {"interval_ms": 15_000, "snapshot_interval_ms": 120_000, "retention_ms": 180_000}
SCRUB_SECONDS = 120
# By default, a region of three nodes keeps full copies and creates no hot packs.
SCHEMES = {EAST: "2+1"}
TABLES = f"""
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
"""

# Metrics that must be positive at some point, as evidence that the faults had an effect.
FAULT_METRICS = {"chunks_corrupt_total", "conflicts_total", "resync_rows_total", "shards_repaired_bytes_total"}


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


class Soak(AllFeatures):
    def __init__(self, sandbox):
        super().__init__(sandbox, sandbox.options.rate or 10)
        self.seconds, self.faults, self.corrupted_at = sandbox.options.duration, collections.Counter(), 0
        self.required_metrics |= FAULT_METRICS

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
        self.replaced.add(node)
        self.admin("node", "remove", node.name, done="is not a member")
        self.cluster.start_node(node)
        cli(self.first, "node", "add", node.name)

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

    def sample(self):
        for node in self.nodes:
            caches = cache_usage(node) if node.name in NEVER_KILLED else {}
            self.usage.record(node.name, process_usage(node.process) | caches | disk_usage(node.data))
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
        self.stop_load()
        note(f"faults: {dict(self.faults)}; sales from the shared counters: {len(self.contention.sales)}")

    # Final checks

    def usage_levels_off(self):
        self.usage.check_plateau(self.seconds, {node.name for node in self.nodes} - set(NEVER_KILLED))

    def data_directories_are_intact(self):
        # Access logs must be delivered first, and corrupt data that no client reads must be scrubbed.
        time.sleep(max(30, self.corrupted_at + SCRUB_SECONDS * 2 - time.monotonic()))
        self.wait_for_redundancy()
        self.cluster.stop_and_verify()


@case
def soak(sandbox):
    test = Soak(sandbox)
    note(f"data and logs are in {sandbox.directory}, and samples in {sandbox.options.samples}")
    test.start_cluster("soak", sandbox.options.atoll, TABLES, OBJECTS, BACKUP, HUBS, ADDED, over_relay=True, schemes=SCHEMES)
    test.create_keys()
    test.create_data()
    test.attempt(test.run)
    test.run_checks(
        test.usage_levels_off, test.digests_agree, test.every_node_has_every_write, test.shared_records_are_exact,
        test.feed_is_complete, test.sinks_have_every_upload, test.search_finds_every_object, test.backups_restore,
        test.metrics_confirm_coverage, test.checker_detects_losses, test.data_directories_are_intact, test.logs_are_clean,
    )
    check(not test.failures, "\n  ".join([f"{len(test.failures)} failures; {test.summary()}", *test.failures[:20]]))
    return test.summary() + ("; usage leveled off" if test.seconds >= PLATEAU_SECONDS_MIN else "; too short to check the usage")
