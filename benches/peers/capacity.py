"""Measures how costs grow with the data and the region. See `scripts/bench/capacity --help`."""

import argparse
import contextlib
import json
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
from capacity_region import Region
from load import Failed
from report import number, progress

MIB = 1 << 20
SLICES = 10
SAMPLES = 1000
READ_SECONDS = 3
# Bounds the wait for compactions before a node counts as idle.
QUIET_SECONDS_MAX = 20
# Retention limits bound these column families, whatever the number of objects.
LOG_FAMILIES = ("log", "log_seqs", "raft", "staging")
# Permitted growth in the last tenfold step, as a factor and an allowance. Linear growth has a factor
# of ten. The allowance for memory covers the caches and memtables, which fill up once.
GROWTH_MAX = {"memory_mib": (2, 192), "metadata_bytes": (1.5, 0), "written_bytes": (4, 0)}
# An even distribution over nine nodes leaves four ninths of the catalog on each node.
CATALOG_SHARE_MAX = 0.65
ROWS = {
    "nodes": "Nodes",
    "write_rate": "Writes per second",
    "final_write_rate": "Writes per second, last tenth of the step",
    "write_p99_ms": "Write p99, ms",
    "write_errors": "Rejected and repeated writes",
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
    "growth_seconds": "Growth from three nodes, s",
    "moved_mib": "Shards moved, MiB",
}


class Part:
    """Loads a region in tenfold steps, and saves the results after each step."""

    def __init__(self, options):
        self.options, self.count = options, 0
        self.region = Region(options, self.name, self.replicas, self.is_packing)
        self.results = {"date": time.strftime("%F"), "machine": report.describe_machine(options.data), "build": options.build}
        self.results |= {"steps": [], "failures": []}

    @contextlib.contextmanager
    def checking(self, errors=Failed):
        """Records a failure and continues, so that a long run still yields its other results."""
        try:
            yield
        except errors as error:
            self.results["failures"].append(f"At {self.count:,} {self.name} and {self.region.nodes} node(s): {error}")
            progress(f"FAILED: {error!r}")
        finally:
            (self.options.output / f"{self.name}.json").write_text(json.dumps(self.results, indent=1) + "\n")

    def run(self):
        progress(f"{self.name}: the data is in {self.region.directory}")
        try:
            with self.region, self.checking(Exception):
                self.region.start()
                self.run_steps()
        finally:
            if not self.options.keep:
                shutil.rmtree(self.region.directory)

    def run_steps(self):
        for divisor in 100, 10, 1:
            self.step(int(self.total * self.options.scale) // divisor)
        before, after = self.results["steps"][-2:]
        for name, (factor, allowance) in GROWTH_MAX.items():
            with self.checking():
                if after[name] > before[name] * factor + allowance:
                    raise Failed(f"'{ROWS[name]}' grew from {number(before[name])} to {number(after[name])}")

    def step(self, count, **step):
        region, first = self.region, self.count
        cpu_seconds, written = region.cpu_seconds(), sum(region.process_values("io", "write_bytes"))
        step |= self.write(count)
        step |= {"count": self.count, "nodes": region.nodes}
        self.results["steps"].append(step)
        with self.checking():
            if self.is_packing:
                step["packing_seconds"] = region.wait("packing", region.check_packed)
        self.wait_until_quiet()
        step["cpu_us"] = (region.cpu_seconds() - cpu_seconds) * 1e6 / (self.count - first)
        step["written_bytes"] = (sum(region.process_values("io", "write_bytes")) - written) / (self.count - first) / self.replicas
        step["idle_cpu_percent"] = self.cpu_percent(self.options.idle_seconds)
        step["memory_mib"] = max(region.process_values("status", "VmRSS")) / 1024
        step["peak_memory_mib"] = max(region.process_values("status", "VmHWM")) / 1024
        step["restart_seconds"] = region.restart()
        with self.checking():
            self.verify()
            self.read(step)
        with self.checking():
            self.measure_storage(step)
        progress(", ".join(f"{name} {number(step[name])}" for name in ROWS if name in step))

    def write(self, count):
        request, results = self.write_request(), []
        keys = load.keys_per_request(request)
        slice_requests = -((self.count - count) // (keys * SLICES))

        def write_slice():
            requests = min(slice_requests, -((self.count - count) // keys))
            results.append(load.generate(request, self.ports(), self.connections, self.options.wait_seconds, requests, self.count, should_retry=True))

        while self.count < count:
            try:
                write_slice()
            except Failed as error:
                with self.checking():
                    raise Failed(f"a write failed: {error}") from error
                self.region.wait("writing", write_slice)
            last = load.summarize(results[-1:])
            self.count += last["succeeded"] * keys
            final_rate = last["succeeded"] * keys / last["seconds"]
            progress(f"{self.count:>10,} {self.name}: {number(final_rate)}/s, p99 {number(last['p99_ms'])} ms {last.get('first_error', '')}")
        total = load.summarize(results)
        rate = total["succeeded"] * keys / total["seconds"]
        return {"write_rate": rate, "final_write_rate": final_rate, "write_p99_ms": total["p99_ms"], "write_errors": total["errors"]}

    def cpu_percent(self, seconds):
        before = self.region.cpu_seconds()
        time.sleep(seconds)
        return (self.region.cpu_seconds() - before) * 100 / seconds / self.region.nodes

    def wait_until_quiet(self):
        for _ in range(QUIET_SECONDS_MAX):
            if self.cpu_percent(1) < 10:
                return

    def verify(self):
        """Compares the first item, the last item and a random sample with the written bytes."""
        for key in 0, self.count - 1, *random.sample(range(self.count), min(SAMPLES, self.count)):
            path = load.expected_key(self.path, key)
            if self.region.fetch(random.choice(self.ports()), path) != self.expected(key):
                raise Failed(f"{path} has the wrong contents")

    def read(self, step):
        request = load.http("GET", self.path, {})
        total = load.summarize([load.generate(request, self.ports(), 18, READ_SECONDS, keys=self.count, body_bytes_min=len(self.expected(0)))])
        step |= {"read_rate": total["succeeded"] / total["seconds"], "read_p99_ms": total["p99_ms"]}
        if total["errors"]:
            raise Failed(f"{total['errors']} reads failed: {total['first_error']}")

    def measure_storage(self, step):
        """Measures the SST files, which contain all rows after a restart."""
        sizes = step["family_bytes"] = self.region.family_bytes()
        if not sizes["rows"]:
            raise Failed("found no SST files with rows")
        logs = sum(sizes[family] for family in LOG_FAMILIES)
        step["log_mib"] = logs / self.region.nodes / MIB
        step["metadata_bytes"] = (sizes.total() - logs) / self.count / self.replicas


class Records(Part):
    name, total, replicas, connections, is_packing = "records", 20_000_000, 1, 16, False
    path = load.record_path(load.SCATTERED_KEY)
    VALUE_BYTES = 100
    description = (
        f"Records have random keys of {len(load.SCATTERED_KEY)} bytes and random values of {VALUE_BYTES} bytes. {connections} connections write "
        f"batches of {load.BATCH_RECORDS}, and the write latency is per batch. Metadata is the database without its logs and the values."
    )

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
    name, total, replicas, connections, is_packing = "chunks", 1_000_000, 3, 252, True
    path = f"/bench/{load.KEY}"
    # The padding exceeds the limit for inline objects, and compression keeps it off the disk.
    UNIQUE_BYTES, PADDING = 256, bytes(16384)
    description = (
        f"Each chunk is an object of {UNIQUE_BYTES} random bytes and 16 KiB of zeros, so the test loads the metadata and not the disks. "
        f"{connections} connections write to all nodes, which pack chunks into 2+1 stripes after two seconds. Metadata is the database without "
        "its logs, and includes obsolete rows that await compaction."
    )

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
        if sum(rows) < self.count * self.replicas:
            raise Failed(f"the pack catalog is incomplete; rows per node: {rows}")
        if self.region.nodes > self.replicas and max(rows) > self.count * CATALOG_SHARE_MAX:
            raise Failed(f"the pack catalog is not spread over the nodes; rows per node: {rows}")

    def run_steps(self):
        region, growth = self.region, {}
        region.wait("creating the bucket", region.fetch, region.s3_ports[0], "/bench", "PUT")
        super().run_steps()
        progress("growing to nine nodes")
        started = time.monotonic()
        region.grow(9)
        progress("the partitions have moved")
        with self.checking():
            self.verify()
        with self.checking():
            region.wait("moving shards", region.check_rebalanced)
            growth["moved_mib"] = sum(region.metric("shards_repaired_bytes_total")) / MIB
            region.wait("spreading the catalog", self.check_catalog)
            region.wait("confirming the redundancy", region.check_durable, pause=5)
            growth["growth_seconds"] = time.monotonic() - started
        self.step(self.count + self.count // 50, **growth)


PARTS = {part.name: part for part in (Records, Chunks)}


def paragraphs(results):
    for name, part in results.items():
        steps = part["steps"]
        yield textwrap.fill(f"{PARTS[name].description} Measured on {part['date']} with {part['machine']} ({part['build']}).", 100)
        rows = [[title, *(number(step[key]) if key in step else "" for step in steps)] for key, title in ROWS.items()]
        headings = [name.capitalize(), *(f"{step['count']:,}" for step in steps)]
        yield report.table(headings, "|---|" + "--:|" * len(steps), [row for row in rows if any(row[1:])])
        yield from (textwrap.fill(f"**Failed.** {failure}", 100) for failure in part["failures"])


def parse_options():
    parser = argparse.ArgumentParser(prog="scripts/bench/capacity", usage="see scripts/bench/capacity --help", allow_abbrev=False)
    parser.add_argument("--binary", type=os.path.abspath)
    parser.add_argument("--build", default="release build")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--scale", type=float, default=1)
    parser.add_argument("--idle-seconds", type=float, default=10)
    parser.add_argument("--wait-seconds", type=float, default=600)
    parser.add_argument("--data", type=os.path.abspath, default=tempfile.gettempdir())
    parser.add_argument("--output", type=Path, default="target/bench-capacity")
    for flag in "--keep", "--saved", "--publish":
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
