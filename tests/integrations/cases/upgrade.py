"""Upgrades a cluster with all features from the previous release. See docs/internals/testing.md."""

import collections
import contextlib
import copy
import os
import random
import re
import shutil
import signal
import time
import uuid
from functools import partial
from unittest import mock

from botocore.exceptions import ClientError
from cases import access_logs
from cases.all_features import BACKUPS, EAST, FOUNDERS, SOUTH, WEST, AllFeatures
from cases.backups import restore
from cluster import TIMEOUT_SECONDS, Skipped, command, until
from cases.console import Console
from harness import MIB, case, check, check_equal, cli, cli_json, note, table
from cases.soak_load import delays, retry
from cases.storage import destroy, storage
from cases.upgrade_state import OldState, s3_request

# The retention periods keep their defaults, because cursors and restore points must outlast the test.
TABLES = f"""
[replication]
heartbeat_interval_ms = 1000
[storage]
block_cache_bytes = {4 * MIB}
memtable_bytes = {8 * MIB}
pack_after_ms = 10000
pack_interval_ms = 10000
"""
OBJECTS = "lifecycle_day_ms = 30000, lifecycle_interval_ms = 15000, garbage_grace_ms = 600000, access_log_interval_ms = 5000"
BACKUP = {"interval_ms": 15_000}
# The traffic between SOUTH and WEST crosses a hub.
HUBS = {SOUTH: [EAST]}

RETRYABLE_STATUSES = ("429", "503", "504")
# Limit on a request's delay, in addition to the time for which a node was down during the request.
# It covers one request timeout, an election and the client's pause.
DELAY_SECONDS_MAX = 30

Restart = collections.namedtuple("Restart", "node stopped ready")
# Copies of the backup targets, the restore point of each backup, and the expected data sets.
Checkpoint = collections.namedtuple("Checkpoint", "directory points datasets")


def stop(node, signal_number=signal.SIGTERM):
    node.process.send_signal(signal_number)
    status = node.process.wait(TIMEOUT_SECONDS)
    check(not status or signal_number == signal.SIGKILL, f"{node.name} exited with status {status} after SIGTERM")


def start(cluster, node, binary):
    note(f"starting {node.name} with {binary}")
    with mock.patch.object(cluster, "atoll", binary):
        cluster.start_node(node)


def binary_of(node):
    return node.process.args[0]


def status_of(error):
    """Returns the HTTP status of a failed attempt, or `connection` if there was no response."""
    if isinstance(error, ClientError):
        return str(error.response["ResponseMetadata"]["HTTPStatusCode"])
    found = re.search(r"returned (\d{3})", str(error))
    return found[1] if found else "connection"


def stripes(node):
    """Returns the number of stripes for each number of shards that they can lose."""
    return {entry["redundancy"]: entry["count"] for entry in storage(node)["stripes"]}


class Upgrade(AllFeatures):
    def __init__(self, sandbox):
        super().__init__(sandbox, sandbox.options.rate or 2)
        self.old, self.new = sandbox.options.previous, sandbox.options.atoll
        self.restarts, self.longest_delay, self.retries = [], 0, 0

    def create_cluster(self):
        self.start_cluster("upgrade", self.old, TABLES, OBJECTS, BACKUP, HUBS)
        self.create_keys()
        # The cluster was restarted, possibly before it had finalized itself.
        self.admin("upgrade", "finalize")
        self.create_data()
        self.state = OldState(self)
        self.state.start_feed()
        self.west, self.south = self.nodes[-2:]

    def start_clients(self):
        self.repeat(lambda: 10, self.read_feed)
        for node in self.nodes:
            self.start_load(node)
            self.repeat(lambda: 5, self.read_archive, node)

    def read_archive(self, node):
        """Reads an object that the previous release has packed."""
        wrong = self.archive.differences(node, [random.choice(list(self.archive.expected))])
        check(not wrong, f"{node.name} returned {wrong}")

    # The steps of docs/operations/upgrades.md, each without a pause or a retry

    def check_stop(self, node):
        upgraded = [other for other in self.cluster.nodes_of(node.region) if binary_of(other) == self.new]
        if upgraded:
            cli(random.choice(upgraded), "node", "check", "stop", node.name, "--wait")
        else:
            retry(f"{node.region} has all its data", lambda: not node.status()["missing_chunks"] and storage(node))
            cli(node, "storage", "status")

    @contextlib.contextmanager
    def down(self, node, binary, signal_number=signal.SIGTERM):
        """Stops a node, and restarts it with `binary` at the end of the block."""
        # A restart resets the counters, and some events, such as a transition, occur only once.
        self.record_metrics(node)
        self.check_stop(node)
        stopped = time.monotonic()
        stop(node, signal_number)
        try:
            yield
        finally:
            start(self.cluster, node, binary)
            until(f"{node.name} is ready", node.is_ready)
            self.restarts.append(Restart(node.name, stopped, time.monotonic()))

    def replace(self, nodes, binary, signal_number=signal.SIGTERM):
        for node in nodes:
            with self.down(node, binary, signal_number):
                pass

    def replace_dns(self, binary):
        self.dns.kill()
        self.dns.wait()
        self.start_dns(binary)

    def finalization_is_blocked_by(self, node):
        output = cli(self.first, "upgrade", "finalize", fails=True)
        check(node.name in output and "nothing was changed" in output, f"{node.name} was not named: {output}")

    # Phases

    def run_phase(self, name, steps):
        """Runs `steps` under load, and then uses every feature on every node."""
        note(f"phase: {name}")
        steps()
        self.run_checks(self.every_node_serves_every_feature, self.use_services, self.requests_are_logged, self.status_is_healthy)
        self.check_delays(name)

    def upgrade_half(self):
        self.replace([self.first, self.west, self.nodes[1]], self.new)
        self.run_checks(self.requests_are_relayed)
        self.attempt(self.finalization_is_blocked_by, self.nodes[2])

    def upgrade_rest(self):
        self.replace([self.nodes[2]], self.new, signal.SIGKILL)
        self.replace([self.south], self.new)
        self.replace_dns(self.new)

    def downgrade_half(self):
        self.replace([self.nodes[1]], self.old)
        self.replace([self.west], self.old, signal.SIGKILL)
        self.replace([self.first], self.old)
        self.run_checks(self.requests_are_relayed)

    def downgrade_rest(self):
        self.replace([self.south, self.nodes[2]], self.old)
        self.replace_dns(self.old)

    def upgrade_and_finalize(self):
        self.replace_dns(self.new)
        self.replace(self.nodes[3::-1], self.new)
        # A lifecycle rule must expire this object, although it is written in the old formats.
        s3_request(self.first, "put_object", Bucket="logs", Key="unfinalized", Body=b"")
        with self.down(self.south, self.new):
            self.attempt(self.finalization_is_blocked_by, self.south)
        for node in self.south, self.first:
            check(cli_json(node, "upgrade", "finalize")["state"] == "finalized", f"{node.name} did not finalize the upgrade")
        for region in FOUNDERS:
            cli(self.cluster.nodes_of(region)[0], "storage", "claim", "--force")

    def attempt_late_downgrade(self):
        with self.down(node := self.nodes[2], self.new, signal.SIGKILL):
            start(self.cluster, node, self.old)
            check(node.process.wait(TIMEOUT_SECONDS) and "reads formats up to" in node.log.read_text(), "the old binary started")

    # Checks after each phase

    def every_node_serves_every_feature(self):
        for node in self.nodes:
            self.attempt(self.state.verify, node)
        # At a low rate, the background load could skip a data set.
        for data in *self.datasets, self.contention:
            if data.rate:
                self.attempt(data.step, random.choice(self.nodes))
        self.verify_writes()

    def requests_are_logged(self):
        s3_request(self.first, "head_object", Bucket="photos", Key=(key := uuid.uuid4().hex))
        retry("the request is logged", lambda: key in {record["key"] for record in access_logs.records(self.first.s3, "logs")})

    def requests_are_relayed(self):
        self.wait_for_links()
        for entry in self.nodes:
            for target in (node for node in self.nodes if binary_of(node) != binary_of(entry)):
                status = entry.get("/v1/cluster/status", {"Atoll-Target": f"{target.region}/{target.name}"})
                check_equal(f"the node behind {entry.name}", {"node": status["node"]}, {"node": target.name})

    def status_is_healthy(self):
        """Waits until all nodes are healthy, and runs `atoll status` of both releases against both releases."""

        def is_healthy(node):
            if (status := node.status())["state"] != "healthy":
                raise ValueError(status)
            return True

        for node in self.nodes:
            until(f"{node.name} is healthy", partial(is_healthy, node))
        for node in {binary_of(node): node for node in self.nodes}.values():
            for binary in self.old, self.new:
                command(binary, "status", "--endpoint", node.url)

    def check_delays(self, phase):
        """Reports the requests since the last call that were delayed, and checks the reasons."""
        found, reasons, problems = [delays.popleft() for _ in range(len(delays))], collections.Counter(), []

        def restarts_between(start, end):
            return [restart for restart in self.restarts if restart.stopped <= end and start <= restart.ready]

        for delay in found:
            for sent, failed, error in delay.failures:
                reasons[status := status_of(error)] += 1
                was_down = any(restart.node == delay.node for restart in restarts_between(sent, failed))
                if not (was_down if status == "connection" else status in RETRYABLE_STATUSES):
                    problems.append(f"{delay.node} failed until {delay.description}: {error}")
            restarts = restarts_between(delay.started, delay.started + delay.seconds)
            if delay.seconds > DELAY_SECONDS_MAX + sum(restart.ready - restart.stopped for restart in restarts):
                problems.append(f"{delay.node} took {delay.seconds:.0f} s until {delay.description}: {delay.failures[-1:]}")
        longest = max((delay.seconds for delay in found), default=0)
        self.longest_delay, self.retries = max(self.longest_delay, longest), self.retries + reasons.total()
        note(f"{phase}: the longest retried request took {longest:.1f} s; failed attempts: {dict(reasons)}")
        self.attempt(check, not problems, "\n    ".join([f"{phase}: {len(problems)} requests failed or stalled", *problems[:10]]))

    # Backups

    def create_checkpoint(self, name):
        """Pauses the load, archives all writes and copies the backup targets."""
        self.stop_load()
        self.digests_agree()
        for backup, _ in BACKUPS:
            self.admin("backup", "create", *backup)
        directory, datasets = self.sandbox.directory / name, [copy.copy(data) for data in self.datasets]
        backups = cli_json(self.first, "backup", "list")["backups"]
        points = {backup["name"]: backup["restorable"][-1]["through"] for backup in backups}
        for data in datasets:
            data.expected = data.expected.copy()
        # The nodes are suspended so that the copy is consistent.
        for node in self.nodes:
            node.process.send_signal(signal.SIGSTOP)
        shutil.copytree(self.backups, directory)
        for node in self.nodes:
            node.process.send_signal(signal.SIGCONT)
        self.start_clients()
        return Checkpoint(directory, points, datasets)

    def restore_in_new_cluster(self, name, binary, checkpoint):
        """Restores copied backups with `binary`, as the disaster recovery runbook of its release describes."""
        source = self.cluster.certificates
        common = {"read_only": True, "key_file": self.sandbox.directory / "backup.key"}
        tables = table("backup", name="main", target=checkpoint.directory / "main", **common)
        tables += table("backup", name="placed", target=checkpoint.directory / "placed", placement="atlantic", **common)

        def prepare(cluster):
            cluster.atoll = binary
            cluster.certificates.mkdir()
            shutil.copy(source / "auth.key", cluster.certificates)
            # Only the health probes are available without a key.
            cluster.start_nodes = lambda: [cluster.start_node(node) for node in cluster.nodes]

        cluster = self.sandbox.cluster(name, tables, (EAST, WEST), partitions=2, prepare=prepare)
        first, login = cluster.nodes[0], ("--auth-key", source / "auth.key")
        for node in cluster.nodes:
            until(f"{node.name} is ready", node.is_ready)
            self.sign_in(node)
        with mock.patch.dict(os.environ, ATOLL_KEY=""):
            if binary == self.new:
                cli(first, "backup", "restore", "--all", "--yes", *login)
            else:
                # Unlike later releases, 1.0.0 rejects the command until the regions have connected.
                until("1.0.0 has a region list", lambda: cli_json(first, "region", "list", *login)["epoch"] > 0)
                cli(first, "placement", "create", "atlantic", EAST, WEST, "--partitions", 2, *login)
                for backup, _ in BACKUPS:
                    restore(first, *backup, "--all", *login)
        for data in checkpoint.datasets:
            for node in cluster.nodes:
                self.attempt(data.wait_for, node, list(data.expected))
        self.attempt(self.state.verify_restorable, cluster.nodes[1])
        check(cli_json(first, "namespace", "get", "patients")["placement"] == "atlantic", "the placement was not restored")
        return cluster

    # Final checks

    def stripes_are_old(self):
        for tier in "hot", "warm", "cold":
            retry(f"the {tier} tier has packs", lambda: storage(self.first)[tier]["physical_bytes"])
        retry("all stripes are 2+1", lambda: list(stripes(self.first)) == [1])

    def status_explains_old_stripes(self):
        retry("the status explains the 2+1 stripes", lambda: "2+1" in cli(self.first, "status"))

    def old_state_can_be_continued(self):
        self.state.finish(self.west)
        retry("the lifecycle rule expires an older object", lambda: "Error" in s3_request(self.first, "head_object", Bucket="logs", Key="unfinalized"))

    def old_restore_points_remain(self):
        self.restore_copies(self.released.datasets, "old", self.released.points)

    def stripes_survive_two_losses(self):
        """Destroys the object disks of two nodes while no other region can supply the data."""
        retry("all stripes have two parity shards", lambda: list(stripes(self.first)) == [2])
        retry("the status reports the new redundancy", lambda: f"{EAST}: the data survives 2 more" in cli(self.first, "status"))
        self.wait_for_redundancy()
        for node in self.west, self.south:
            stop(node)
        for node in self.nodes[1:3]:
            destroy(node)
        try:
            for data in self.archive, self.photos:
                data.wait_for(self.nodes[1], list(data.expected))
        finally:
            for node in self.west, self.south:
                start(self.cluster, node, self.new)
            self.wait_for_links()

    def data_directories_are_intact(self):
        self.digests_agree()
        self.wait_for_redundancy()
        self.cluster.stop_and_verify()

    def audit_log_spans_releases(self):
        log = self.cluster.run("audit", "show", "--data", self.first.data, "--who", "root")
        check(all(action in log for action in ("key.revoke", "upgrade.finalize", "storage.claim")), "the audit log is incomplete")

    def new_release_restores_old_backup(self):
        self.restore_in_new_cluster("recovered", self.new, self.released).kill_all()

    def old_release_restores_unfinalized_backup(self):
        """Returns to the old release. Then upgrades again, with the console and a replaced disk."""
        cluster = self.restore_in_new_cluster("returned", self.old, self.unfinalized)
        first, second = cluster.nodes
        for node in cluster.nodes:
            stop(node)
            start(cluster, node, self.new)
            until(f"{node.name} is ready", node.is_ready)
        until("the upgrade is ready", lambda: first.get("/v1/cluster/upgrade")["state"] == "ready")
        console = Console(self.sandbox, f"{first.url}/console")
        console.sign_in(os.environ["ATOLL_KEY"])
        console.open("regions")
        console.shows("Finalize")
        console.audit("upgrade")
        console.submit("Finalize", confirmation="finalize")
        until("the upgrade is finalized", lambda: first.get("/v1/cluster/upgrade")["state"] == "finalized")
        console.finish()

        stop(second)
        shutil.rmtree(second.data)
        start(cluster, second, self.old)
        until("the old node is rejected", lambda: f"upgrade {second.name}" in second.log.read_text())
        stop(second)
        start(cluster, second, self.new)
        for data in self.unfinalized.datasets[:1]:
            data.wait_for(second, list(data.expected))
        status = first.get("/v1/cluster/upgrade")
        check(all(entry["feature_level"] == status["target_level"] for entry in status["nodes"]), f"the levels differ: {status}")

    def run(self):
        self.start_clients()
        self.run_phase("the previous release", self.stripes_are_old)
        self.released = self.create_checkpoint("released")
        check(not self.failures, "the previous release failed before the upgrade")
        self.run_phase("half upgraded", self.upgrade_half)
        self.run_phase("upgraded", self.upgrade_rest)
        self.run_checks(self.status_explains_old_stripes)
        self.unfinalized = self.create_checkpoint("unfinalized")
        self.run_phase("half downgraded", self.downgrade_half)
        self.run_phase("downgraded", self.downgrade_rest)
        self.cluster.atoll = self.new
        self.run_phase("finalized", self.upgrade_and_finalize)
        self.run_phase("rejected downgrade", self.attempt_late_downgrade)
        self.stop_load()
        self.check_delays("end of the load")
        self.run_checks(
            self.digests_agree, self.every_node_has_every_write, self.shared_records_are_exact, self.feed_is_complete,
            self.sinks_have_every_upload, self.search_finds_every_object, self.old_state_can_be_continued, self.backups_restore,
            self.old_restore_points_remain, self.metrics_confirm_coverage, self.stripes_survive_two_losses,
            self.checker_detects_losses, self.data_directories_are_intact, self.logs_are_clean, self.audit_log_spans_releases,
        )
        self.cluster.kill_all()
        self.run_checks(self.new_release_restores_old_backup, self.old_release_restores_unfinalized_backup)


@case
def upgrade(sandbox):
    if not sandbox.options.previous:
        raise Skipped("the previous release is not available: pass --previous")
    test = Upgrade(sandbox)
    note(f"data and logs are in {sandbox.directory}")
    test.create_cluster()
    sandbox.callback(test.stopped.set)
    test.attempt(test.run)
    check(not test.failures, "\n  ".join([f"{len(test.failures)} failures", *test.failures[:20]]))
    writes = sum(data.verified for data in test.datasets)
    return f"{writes} writes survived {len(test.restarts)} restarts, with {test.retries} retries and delays of up to {test.longest_delay:.0f} s"
