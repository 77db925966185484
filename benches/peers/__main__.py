"""Runs the peer benchmark. See `scripts/bench/peers --help`."""

import argparse
import collections
import contextlib
import fnmatch
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import links
import load
import report
import wan
from load import RECORD_BYTES, UNLIMITED, WORKLOADS, Failed, generate
from report import describe_machine, progress
from systems import SYSTEMS, Atoll

# Data that every store receives before its first measurement.
LOADED_OBJECTS, LOADED_RECORDS = 768, 1_000_000
LOAD_SECONDS_MAX = 300
LISTED_KEYS = 1000
# Lower bound for the XML of one listed object. Shorter listings count as errors.
LISTED_BYTES_MIN = 150
# Deleting small files can take minutes, so they are kept until the end while this much space is free.
FREE_BYTES_MIN = 15 << 30


def parse_options():
    parser = argparse.ArgumentParser(prog="scripts/bench/peers", usage="see scripts/bench/peers --help", allow_abbrev=False)
    parser.add_argument("--binary", type=os.path.abspath)
    parser.add_argument("--build", default="release build")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--workloads", nargs="+", choices=[*WORKLOADS, "links"], default=[*WORKLOADS, "links"])
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--scale", type=float, default=1)
    parser.add_argument("--cache-mib", type=int, default=128)
    parser.add_argument("--skip", nargs="+", default=[])
    parser.add_argument("--resume", action="store_true")
    parser.add_argument("--repeat", nargs="+", choices=SYSTEMS, default=[])
    parser.add_argument("--data", type=os.path.abspath, default=tempfile.gettempdir())
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("--output", type=Path, default="target/bench-peers")
    parser.add_argument("--results", type=Path)
    exclusive = parser.add_mutually_exclusive_group()
    exclusive.add_argument("--profile", action="store_true")
    exclusive.add_argument("--publish", action="store_true")
    return parser.parse_args()


@contextlib.contextmanager
def profile(system, name):
    """Samples the servers, and saves their CPU time by thread, by library and by function."""
    data = system.options.output / f"{name}.perf.data"
    pids = ",".join(str(process.pid) for process in system.processes)
    # perf starts `cat` once sampling is enabled, and stops when `cat` reaches the end of its input.
    record = ["perf", "record", "--quiet", "--no-buildid", "-e", "cpu-clock", "-F", "1999", "-p", pids, "-o", data, "--", "cat"]
    with subprocess.Popen(record, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as perf:
        perf.stdin.write(b"\n")
        perf.stdout.read(1)
        yield
    with data.with_suffix(".txt").open("w") as file:
        for order in ("comm", "dso", "symbol"):
            text = subprocess.check_output(["perf", "report", "--quiet", "--stdio", "-i", data, "--sort", order, "--percent-limit", "0.1"], text=True)
            file.write(re.sub(r" [ -]*\n", "\n", text))


class DataSet:
    """The keys that one kind of write has stored in a system."""

    def __init__(self, system, operation, size, first_key):
        self.system, self.operation, self.size, self.first_key, self.keys = system, operation, size, first_key, 0

    def write(self, connections, seconds, keys=UNLIMITED):
        request = self.system.request(self.operation, self.size)
        step = load.keys_per_request(request)
        result = generate(request, self.system.ports, connections, seconds, -(-keys // step), self.first_key + self.keys, should_retry=True)
        self.keys += result["succeeded"] * step
        return [result]

    def fill(self, keys, connections=16):
        keys = int(keys * self.system.options.scale)
        if self.keys < keys:
            self.write(connections, LOAD_SECONDS_MAX, keys - self.keys)
        if self.keys < keys:
            raise Failed(f"loaded only {self.keys} of {keys} keys in {LOAD_SECONDS_MAX} s")

    def read(self, connections, seconds):
        """Reads each key once per pass. Every pass starts with an empty page cache."""
        request, results = self.system.request("get", self.size), []
        while seconds > 0:
            for cache in self.system.caches:
                cache.evict()
            results.append(generate(request, self.system.ports, connections, seconds, self.keys, self.first_key, self.keys, self.size))
            seconds -= results[-1]["seconds"]
        return results

    def list(self, connections, seconds):
        request = self.system.request("list", self.size)
        return [generate(request, self.system.ports, connections, seconds, body_bytes_min=LISTED_KEYS * LISTED_BYTES_MIN)]


def probe(system):
    """Checks that every node accepts writes."""
    result = generate(system.request("put", 4096), system.ports, 16, requests=16)
    if result["errors"]:
        raise Failed(result["first_error"])


def load_store(system):
    """Loads more data than the caches hold. Returns the data sets by write operation and size."""
    writes = sorted({(workload.operation, workload.size) for workload in WORKLOADS.values() if workload.operation in ("put", "batch")})
    data_sets = {write: DataSet(system, *write, number * UNLIMITED) for number, write in enumerate(writes, 1)}
    if system.api == "s3":
        data_sets["put", 1 << 20].fill(LOADED_OBJECTS)
    else:
        data_sets["batch", RECORD_BYTES].fill(LOADED_RECORDS)
    return data_sets


def measure(system, name, data_sets):
    workload, options = WORKLOADS[name], system.options
    is_batched = workload.api == "records" and workload.operation != "put"
    data = data_sets["batch" if is_batched else "put", workload.size]
    if workload.size == 4096 and workload.operation != "put":
        data.fill(system.small_objects_min, connections=64)
    if workload.operation == "list":
        # These keys sort last, so that every listing returns a full page.
        request = load.signed(system.credentials, "PUT", f"/bench/z{load.KEY}", load.RANDOM * workload.size)
        generate(request, system.ports, 16, requests=LISTED_KEYS, should_retry=True)
    run = {"get": data.read, "list": data.list}.get(workload.operation, data.write)
    system.settle()
    with profile(system, name) if options.profile and isinstance(system, Atoll) else contextlib.nullcontext():
        keys, cpu_seconds, read_bytes = data.keys, system.cpu_seconds(), sum(system.process_values("io", "read_bytes"))
        return load.summarize(run(workload.connections, options.seconds)) | {
            "keys_before": keys,
            "server_cpu_seconds": round(system.cpu_seconds() - cpu_seconds, 2),
            "disk_read_bytes": sum(system.process_values("io", "read_bytes")) - read_bytes,
            "heap_bytes": max(system.process_values("status", "RssAnon")) << 10,
        }


def run_deployment(system, names, versions):
    """Starts and loads a system, and yields a result or a failure for each workload."""
    try:
        versions[system.name.split("-")[0]] = system.version()
        system.start()
        system.retry(probe, system)
        progress(f"started {system.name}")
        data_sets = load_store(system)
    except Exception as error:
        yield from ((name, {"failure": f"startup or loading failed: {error}"}) for name in names)
        return
    progress(f"loaded {system.name}")
    for name in names:
        try:
            yield name, measure(system, name, data_sets)
        except Exception as error:
            yield name, {"failure": str(error)}


def identity(run):
    return run["round"], run["system"], run["workload"]


def schedule(options, completed):
    """Yields the round, system and workloads of each deployment. The order rotates every round."""
    for number, nodes, api in itertools.product(range(options.rounds), (1, 3), ("s3", "records")):
        group = [name for name, workload in WORKLOADS.items() if name in options.workloads and (workload.api, workload.nodes) == (api, nodes)]
        deployments = collections.deque()
        for kind in map(SYSTEMS.get, options.systems):
            names = [name for name in group if kind.supports(WORKLOADS[name]) and (number + 1, kind.name, name) not in completed]
            names = [name for name in names if not any(fnmatch.fnmatch(f"{kind.name.lower()}:{name}", pattern) for pattern in options.skip)]
            if names:
                deployments.append((number + 1, kind(options, api, nodes), names))
        deployments.rotate(-number)
        yield from deployments


def initial_results(options):
    conditions = {"machine": describe_machine(options.data), "build": options.build, "seconds": options.seconds, "cache_mib": options.cache_mib}
    conditions |= {"loaded_mib": int(LOADED_OBJECTS * options.scale), "loaded_records": int(LOADED_RECORDS * options.scale)}
    path = options.output / "results.json"
    if not (options.resume and path.exists()):
        return {"date": time.strftime("%F"), **conditions, "versions": {}, "runs": []}
    results = json.loads(path.read_text())
    if changed := [name for name, value in conditions.items() if results.get(name) != value]:
        sys.exit(f"scripts/bench/peers: cannot resume {path}, which differs in {', '.join(changed)}")
    return results


def run_rounds(options):
    options.output.mkdir(parents=True, exist_ok=True)
    results = initial_results(options)
    completed = {identity(run) for run in results["runs"] if "failure" not in run and run["system"].lower() not in options.repeat}
    with contextlib.ExitStack() as cleanup:
        deployments = list(schedule(options, completed))
        progress(f"{sum(len(names) for _, _, names in deployments)} measurements on {len(deployments)} deployments")
        for _, system, _ in deployments:
            try:
                cleanup.enter_context(system).prepare()
            except Exception as error:
                progress(f"cannot prepare {system.name}: {error}")
                system.close()
        for number, system, names in deployments:
            for name, run in run_deployment(system, names, results["versions"]):
                run = {"round": number, "workload": name, "system": system.name, **run}
                results["runs"] = [other for other in results["runs"] if identity(other) != identity(run)] + [run]
                report.save(results, options.output / "results.json")
                progress(f"round {number} {name:9} {system.name:12} {report.describe(run)}")
            system.close()
            subprocess.run(["find", system.directory, "-type", "f", "-size", "+2M", "-delete"], check=False)
            if shutil.disk_usage(options.data).free < FREE_BYTES_MIN:
                shutil.rmtree(system.directory)
    if "links" in options.workloads and "links" not in options.skip:
        if wan.is_supported():
            results["links"] = links.compare(options)
            report.save(results, options.output / "results.json")
        else:
            progress(f"skipped the links: {links.UNSUPPORTED}")
    return results


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    options = parse_options()
    options.data = tempfile.mkdtemp(prefix="atoll-peers-", dir=options.data)
    with contextlib.ExitStack() as cleanup:
        if not options.keep:
            cleanup.callback(shutil.rmtree, options.data)
        results = json.loads(options.results.read_text()) if options.results else run_rounds(options)
        rates = results.get("links", {})
        if not results["runs"] and not rates:
            sys.exit("scripts/bench/peers: the selected systems support none of the selected workloads")
        if results["runs"]:
            print(report.details(results), report.summary(results), sep="\n\n", flush=True)
            if options.publish:
                report.publish(results)
        if rates:
            print(f"\n{report.link_table(rates)}", flush=True)
            if options.publish:
                report.publish_links(results)
        progress(f"finished; {'keeping' if options.keep else 'removing'} {options.data}")
    return any(None in row.values() for row in rates.values()) or any("failure" in run or run["errors"] for run in results["runs"])


sys.exit(main())
