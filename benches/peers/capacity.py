"""Measures how costs grow with the data and the region. See `scripts/bench/capacity --help`."""

import argparse
import contextlib
import html
import itertools
import json
import math
import os
import random
import shutil
import signal
import sys
import tempfile
import textwrap
import time
from pathlib import Path

import load
import report
from capacity_region import PACK_INTERVAL_SECONDS, Region
from load import Failed
from report import number, progress

MIB = 1 << 20
SLICES = 10
SAMPLES = 1000
READ_SECONDS = 10
# Bounds the wait for compactions and scans before a node counts as idle.
QUIET_SECONDS_MAX = 300
QUIET_CPU_PERCENT = 7
# Retention limits bound these column families, whatever the number of objects.
LOG_FAMILIES = ("log", "log_seqs", "raft", "staging")
# Permitted growth in the last tenfold step, as a factor and an allowance. Linear growth has a factor
# of ten. The allowance for memory covers the caches and memtables, which fill up once.
GROWTH_MAX = {"memory_mib": (2, 192), "metadata_bytes": (1.5, 0), "written_bytes": (4, 0)}
# An even distribution over nine nodes leaves four ninths of the catalog on each node.
CATALOG_SHARE_MAX = 0.65
ROWS = {
    "nodes": "Nodes",
    "replicas": "Replication factor",
    "write_rate": "Writes per second",
    "final_write_rate": "Writes per second, last tenth of the step",
    "write_p99_ms": "Write p99, ms",
    "write_errors": "Rejected and repeated writes",
    "elections": "Elections during the writes",
    "cpu_us": "CPU per write, all nodes, µs",
    "read_rate": "Random reads per second",
    "read_p99_ms": "Read p99, ms",
    "memory_mib": "Idle memory, largest node, MiB",
    "peak_memory_mib": "Peak memory, largest node, MiB",
    "idle_cpu_percent": "Idle CPU per node, % of a core",
    "restart_seconds": "Restart of all nodes after `kill -9`, s",
    "metadata_bytes": "Metadata per item and replica, bytes",
    "log_mib": "Logs per node, MiB",
    "written_bytes": "Disk writes per item and replica, bytes",
    "write_amplification": "Write amplification",
    "catalog_bytes": "Pack catalog per chunk, all nodes, bytes",
    "catalog_rows": "Rows of the pack catalog, largest node",
    "packing_seconds": "Packing after the last write, s",
    "quarantined": "Quarantined items",
    "partition_move_seconds": "Growth until the partitions have moved, s",
    "growth_seconds": "Growth until the region is balanced and surveyed, s",
    "moved_mib": "Shards moved, MiB",
    "rebuilt_shards": "Shards deleted from one node and rebuilt",
    "rebuild_rate": "Shards rebuilt per second, at the peak",
    "catalog_commit_ms": "Mean commit of the catalog during that rebuild, ms",
}


class Part:
    """Loads a region in tenfold steps. Each step consists of stages, at which a run can resume."""

    quiet_seconds = 1

    def __init__(self, options):
        self.options, self.file = options, options.output / f"{self.name}.json"
        self.region = Region(options, self.name, self.nodes, self.is_packing)
        self.replicas = self.region.replicas
        self.results = {"date": time.strftime("%F"), "machine": report.describe_machine(options.data), "build": options.build}
        self.results |= {"steps": [], "failures": [], "checkpoint": {"count": 0, "stages": [], "slices": []}}
        if options.resume and self.file.exists():
            self.results = json.loads(self.file.read_text())
        # A finished part has no checkpoint.
        self.checkpoint = self.results.get("checkpoint")

    @property
    def count(self):
        return self.checkpoint["count"]

    def save(self):
        self.checkpoint["region"] = self.region.layout()
        temporary = self.file.with_suffix(".tmp")
        temporary.write_text(json.dumps(self.results) + "\n")
        temporary.replace(self.file)

    @contextlib.contextmanager
    def checking(self):
        """Records a failure and continues, so that a long run still yields its other results."""
        try:
            yield
        except Failed as error:
            self.results["failures"].append(f"At {self.count:,} {self.name} and {self.region.nodes} node(s): {error}")
            progress(f"FAILED: {error!r}")

    @contextlib.contextmanager
    def metering(self, step):
        """Adds the CPU time and the disk writes of the nodes to the step's costs per item."""
        region = self.region
        cpu_seconds, written = region.cpu_seconds(), region.written_bytes()
        yield
        step["cpu_us"] += (region.cpu_seconds() - cpu_seconds) * 1e6 / step["added"]
        step["written_bytes"] += (region.written_bytes() - written) / step["added"] / self.replicas

    def run(self):
        with self.region as region:
            if self.checkpoint:
                if "region" in self.checkpoint:
                    self.results.setdefault("resumed_at", []).append(self.count)
                    region.resume(**self.checkpoint["region"])
                else:
                    region.start()
                self.save()
                progress(f"{self.name}: the data is in {region.directory}, and stays there for --resume if the run is interrupted")
                self.run_steps()
                del self.results["checkpoint"]
                self.save()
        if not self.options.keep:
            shutil.rmtree(region.directory)

    def run_steps(self):
        total = int(self.total * self.options.scale)
        self.step(0, total // 100, self.stages())
        self.step(1, total // 10, self.stages())
        self.step(2, total, [*self.stages(), self.check_growth])

    def step(self, index, count, stages):
        steps, finished = self.results["steps"], self.checkpoint["stages"]
        if index == len(steps):
            steps.append({"count": count, "added": count - self.count, "nodes": self.region.nodes, "replicas": self.replicas, "cpu_us": 0, "written_bytes": 0})
        step = steps[index]
        for stage in stages:
            if [index, stage.__name__] not in finished:
                progress(f"{count:,} {self.name}: {stage.__name__}")
                stage(step)
                finished.append([index, stage.__name__])
                self.save()
        progress(", ".join(f"{name} {number(step[name])}" for name in ROWS if name in step))

    def check_growth(self, after):
        before = self.results["steps"][-2]
        for name, (factor, allowance) in GROWTH_MAX.items():
            with self.checking():
                if after[name] > before[name] * factor + allowance:
                    raise Failed(f"'{ROWS[name]}' grew from {number(before[name])} to {number(after[name])}")

    def write(self, step):
        request, slices = self.write_request(), self.checkpoint["slices"]
        keys = load.keys_per_request(request)

        def write_slice():
            requests = math.ceil(min(step["added"] / SLICES, step["count"] - self.count) / keys)
            slices.append(load.generate(request, self.ports(), self.connections, self.options.wait_seconds, requests, self.count, should_retry=True))

        while self.count < step["count"]:
            elections = self.region.elections()
            with self.metering(step):
                try:
                    write_slice()
                except Failed as error:
                    with self.checking():
                        raise Failed(f"a write failed: {error}") from error
                    self.region.wait("writing", write_slice)
            step["elections"] = step.get("elections", 0) + self.region.elections() - elections
            last = load.summarize(slices[-1:])
            self.checkpoint["count"] += last["succeeded"] * keys
            rate = step["final_write_rate"] = last["succeeded"] * keys / last["seconds"]
            self.save()
            progress(f"{self.count:>10,} {self.name}: {number(rate)}/s, p99 {number(last['p99_ms'])} ms {last.get('first_error', '')}")
        total = load.summarize(slices)
        step |= {"write_rate": total["succeeded"] * keys / total["seconds"], "write_p99_ms": total["p99_ms"], "write_errors": total["errors"]}
        slices.clear()

    def cpu_percent(self, seconds):
        before = self.region.cpu_seconds()
        time.sleep(seconds)
        return (self.region.cpu_seconds() - before) * 100 / seconds / self.region.nodes

    def wait_until_quiet(self):
        for _ in range(QUIET_SECONDS_MAX // self.quiet_seconds):
            if self.cpu_percent(self.quiet_seconds) < QUIET_CPU_PERCENT:
                return

    def measure_idle(self, step):
        with self.metering(step):
            self.wait_until_quiet()
        step["idle_cpu_percent"] = self.cpu_percent(self.options.idle_seconds)
        step["memory_mib"] = max(self.region.process_values("status", "VmRSS")) / 1024
        step["peak_memory_mib"] = max(self.region.process_values("status", "VmHWM")) / 1024

    def restart(self, step):
        step["restart_seconds"] = self.region.restart()
        self.verify(self.ports())

    def verify(self, ports):
        """Compares the first item, the last item and a random sample with the written bytes."""
        with self.checking():
            for key in 0, self.count - 1, *random.sample(range(self.count), min(SAMPLES, self.count)):
                path = load.expected_key(self.path, key)
                if self.region.fetch(random.choice(ports), path) != self.expected(key):
                    raise Failed(f"{path} has the wrong contents")

    def read(self, step):
        request = load.http("GET", self.path, {})
        total = load.summarize([load.generate(request, self.ports(), 18, READ_SECONDS, keys=self.count, body_bytes_min=len(self.expected(0)))])
        step |= {"read_rate": total["succeeded"] / total["seconds"], "read_p99_ms": total["p99_ms"]}
        with self.checking():
            if total["errors"]:
                raise Failed(f"{total['errors']} reads failed: {total['first_error']}")

    def measure_storage(self, step):
        """Measures the SST files, which contain all rows after a restart."""
        sizes = step["family_bytes"] = self.region.family_bytes()
        if not sizes["rows"]:
            raise Failed("found no SST files with rows")
        logs = sum(sizes[family] for family in LOG_FAMILIES)
        step["log_mib"] = logs / self.region.nodes / MIB
        step["metadata_bytes"] = (sizes.total() - logs - sizes["packs"]) / self.count / self.replicas


class Records(Part):
    name, total, nodes, connections, is_packing = "records", 20_000_000, 1, 16, False
    path = load.record_path(load.SCATTERED_KEY)
    VALUE_BYTES = 100
    description = (
        f"Records have random keys of {len(load.SCATTERED_KEY)} bytes and random values of {VALUE_BYTES} bytes. {connections} connections write "
        f"batches of {load.BATCH_RECORDS}, and the write latency is per batch. Metadata is the database without its logs and the values."
    )

    def stages(self):
        return [self.write, self.measure_idle, self.restart, self.read, self.measure_storage]

    def ports(self):
        return self.region.ports

    def write_request(self):
        return load.atoll_batch({}, load.SCATTERED_KEY, self.VALUE_BYTES)

    def expected(self, key):
        return load.expected_base64(key, self.VALUE_BYTES)

    def measure_storage(self, step):
        super().measure_storage(step)
        step["metadata_bytes"] -= self.VALUE_BYTES
        step["write_amplification"] = step["written_bytes"] / (len(load.SCATTERED_KEY) + self.VALUE_BYTES)


class Chunks(Part):
    name, total, nodes, connections, is_packing = "chunks", 1_000_000, 3, 252, True
    path = f"/bench/{load.KEY}"
    # The padding exceeds the limit for inline objects, and compression keeps it off the disk.
    UNIQUE_BYTES, PADDING = 256, bytes(16384)
    description = (
        f"Each chunk is an object of {UNIQUE_BYTES} random bytes and 16 KiB of zeros, so the test loads the metadata and not the disks. "
        f"{connections} connections write to all nodes, which pack chunks into 2+1 stripes every {PACK_INTERVAL_SECONDS} seconds. The CPU time includes "
        "packing. Metadata is the database without its logs and the pack catalog, and includes obsolete rows that await compaction."
    )
    quiet_seconds = PACK_INTERVAL_SECONDS

    def stages(self):
        # Reads precede the restart, after which each node scans its chunks.
        return [self.write, self.pack, self.measure_idle, self.read, self.restart, self.measure_storage]

    def ports(self):
        return self.region.s3_ports

    def write_request(self):
        return load.http("PUT", self.path, {}, load.RANDOM * self.UNIQUE_BYTES + self.PADDING)

    def expected(self, key):
        return load.expected_bytes(key, self.UNIQUE_BYTES) + self.PADDING

    def measure_storage(self, step):
        super().measure_storage(step)
        step["shards"] = self.region.shard_counts()
        step["catalog_bytes"] = step["family_bytes"]["packs"] / self.count
        self.region.wait("counting the catalog", self.check_catalog)
        step["catalog_rows"] = max(self.region.metric("pack_catalog_rows"))

    def check_catalog(self):
        rows = self.region.metric("pack_catalog_rows")
        if sum(rows) < self.count * self.nodes:
            raise Failed(f"the pack catalog is incomplete; rows per node: {rows}")
        if self.region.nodes > self.nodes and max(rows) > self.count * CATALOG_SHARE_MAX:
            raise Failed(f"the pack catalog is not spread over the nodes; rows per node: {rows}")

    def pack(self, step):
        with self.metering(step):
            step["packing_seconds"] = self.region.wait("packing", self.region.check_packed)
        step["quarantined"] = sum(self.region.metric("storage_quarantined_items"))

    def grow(self, step):
        region, started = self.region, self.checkpoint.setdefault("growth_started", time.time())
        region.extend(9)
        step["nodes"] = region.nodes
        self.save()
        region.join(range(self.nodes, region.nodes))
        step["partition_move_seconds"] = time.time() - started

    def rebalance(self, step):
        region = self.region
        self.verify(self.ports())
        region.wait("spreading the catalog", self.check_catalog, pause=5)
        region.wait("moving shards", region.check_rebalanced, pause=5)
        step["moved_mib"] = sum(region.metric("shards_repaired_bytes_total")) / MIB
        region.wait("confirming the redundancy", region.check_durable, pause=5)
        step["growth_seconds"] = time.time() - self.checkpoint["growth_started"]

    def rebuild(self, step):
        """Deletes the shards of one node. They are small, so catalog changes dominate their repair."""
        region, samples = self.region, []
        lost = region.shards(region.nodes - 1)
        commits, seconds = region.catalog_commits()
        for path in lost:
            path.unlink()

        def check_rebuilt():
            samples.append((time.monotonic(), len(region.shards(region.nodes - 1))))
            if samples[-1][1] < len(lost):
                raise Failed(f"{samples[-1][1]} of {len(lost)} shards exist")

        with self.checking():
            region.wait("rebuilding shards", check_rebuilt, pause=2)
            rates = [(after - before) / (end - start) for (start, before), (end, after) in itertools.pairwise(samples)]
            step |= {"rebuilt_shards": len(lost), "rebuild_rate": max(rates, default=0)}
            commits_after, seconds_after = region.catalog_commits()
            step["catalog_commit_ms"] = (seconds_after - seconds) * 1000 / max(1, commits_after - commits)

    def kill_node(self, _):
        if self.replicas > 1:
            self.region.processes[0].kill()
            self.verify(self.ports()[1:])

    def run_steps(self):
        region = self.region
        if not self.count:
            region.wait("creating the bucket", region.fetch, region.s3_ports[0], "/bench", "PUT")
        super().run_steps()
        stages = [self.grow, self.rebalance, *self.stages(), self.kill_node]
        stages.insert(stages.index(self.restart), self.rebuild)
        self.step(3, self.results["steps"][2]["count"] * 51 // 50, stages)


PARTS = {part.name: part for part in (Records, Chunks)}


def paragraphs(results):
    for name, part in results.items():
        steps = part["steps"]
        yield textwrap.fill(f"{PARTS[name].description} Measured on {part['date']} with {part['machine']} ({part['build']}).", 100)
        rows = [[title, *(number(step[key]) if key in step else "" for step in steps)] for key, title in ROWS.items()]
        headings = [name.capitalize(), *(f"{step['count']:,}" for step in steps)]
        yield report.table(headings, "|---|" + "--:|" * len(steps), [row for row in rows if any(row[1:])])
        yield from (f"The run was interrupted and resumed at {count:,} {name}." for count in part.get("resumed_at", []))
        if "checkpoint" in part:
            yield "**The run is incomplete.**"
        yield from (textwrap.fill(f"**Failed.** {html.escape(failure, quote=False)}", 100) for failure in part["failures"])


def parse_options():
    parser = argparse.ArgumentParser(prog="scripts/bench/capacity", usage="see scripts/bench/capacity --help", allow_abbrev=False)
    parser.add_argument("--binary", type=os.path.abspath)
    parser.add_argument("--build", default="release build")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--scale", type=float, default=1)
    parser.add_argument("--replicas", type=int, choices=(1, 3), default=3)
    parser.add_argument("--idle-seconds", type=float, default=10)
    parser.add_argument("--wait-seconds", type=float, default=1800)
    parser.add_argument("--data", type=os.path.abspath, default=tempfile.gettempdir())
    parser.add_argument("--output", type=Path, default="target/bench-capacity")
    for flag in "--keep", "--resume", "--saved", "--publish":
        parser.add_argument(flag, action="store_true")
    parser.set_defaults(cache_mib=0)
    return parser.parse_args()


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    options = parse_options()
    options.output.mkdir(parents=True, exist_ok=True)
    if not options.saved:
        for name in options.parts:
            PARTS[name](options).run()
    results = {name: json.loads((options.output / f"{name}.json").read_text()) for name in options.parts}
    print(*paragraphs(results), sep="\n\n")
    if options.publish:
        path = Path("benches/peers/capacity.json")
        published = (json.loads(path.read_text()) if path.exists() else {}) | results
        path.write_text(json.dumps(published, indent=1) + "\n")
        report.replace_section(Path("docs/operations/capacity.md"), "results", *paragraphs(published), tool="capacity")
    return any(part["failures"] for part in results.values())


if __name__ == "__main__":
    sys.exit(main())
