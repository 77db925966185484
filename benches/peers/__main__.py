"""Runs the peer benchmark. See `scripts/bench/peers --help`."""

import argparse
import collections
import contextlib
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
import report
import wan
from load import UNLIMITED, WORKLOADS, Failed, generate
from systems import SYSTEMS, Atoll

# Duration of the unmeasured run before each measurement, as a share of the measurement.
WARM_UP_SHARE = 0.1
# Lower bound for the XML of one listed object. Shorter listings count as errors.
LISTED_BYTES_MIN = 150
# Deleting files can occupy the disk for seconds, so data is kept while this much space is free.
FREE_BYTES_MIN = 20 << 30
STARTED = time.monotonic()


def parse_options():
    parser = argparse.ArgumentParser(prog="scripts/bench/peers", usage="see scripts/bench/peers --help", allow_abbrev=False)
    parser.add_argument("--binary", type=os.path.abspath)
    parser.add_argument("--build", default="release build")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--workloads", nargs="+", choices=[*WORKLOADS, "links"], default=[*WORKLOADS, "links"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5)
    parser.add_argument("--data", type=os.path.abspath, default=tempfile.gettempdir())
    parser.add_argument("--output", type=Path, default="target/bench-peers")
    parser.add_argument("--results", type=Path)
    exclusive = parser.add_mutually_exclusive_group()
    exclusive.add_argument("--profile", action="store_true")
    exclusive.add_argument("--publish", action="store_true")
    return parser.parse_args()


def progress(text):
    print(f"{time.monotonic() - STARTED:5.0f} s  {text}", file=sys.stderr, flush=True)


def describe_machine(data):
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    file_system = subprocess.check_output(["df", "--output=fstype", data], text=True).split()[-1]
    return f"{len(os.sched_getaffinity(0))} CPUs ({model[1] if model else os.uname().machine}), {memory:.0f} GiB of memory and {file_system}"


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


def preload(system, workload, first_key, count):
    result = generate(system.request("put", workload.size), system.ports, workload.connections, requests=count, first_key=first_key)
    if result["succeeded"] < count:
        raise Failed(f"preloading failed: {result}")


def measure(system, name, key_ranges):
    workload, options, first_key = WORKLOADS[name], system.options, next(key_ranges)
    request = system.request(workload.operation, workload.size)
    body_bytes_min = {"get": workload.size, "list": workload.keys * LISTED_BYTES_MIN}.get(workload.operation, 0)

    def run(seconds):
        keys = {"first_key": first_key, "keys": workload.keys} if workload.keys else {"first_key": next(key_ranges)}
        return generate(request, system.ports, workload.connections, seconds, body_bytes_min=body_bytes_min, **keys)

    if workload.keys:
        system.retry(preload, system, workload, first_key, workload.keys)
    run(options.seconds * WARM_UP_SHARE)
    system.settle()
    with profile(system, name) if options.profile and isinstance(system, Atoll) else contextlib.nullcontext():
        before = system.cpu_seconds()
        return run(options.seconds) | {"server_cpu_seconds": round(system.cpu_seconds() - before, 2)}


def run_deployment(system, names, versions):
    """Starts a system, and yields a result or a failure for each workload."""
    key_ranges, first = itertools.count(0, UNLIMITED // 10), WORKLOADS[names[0]]
    try:
        versions[system.name.split("-")[0]] = system.version()
        system.start()
        system.retry(preload, system, first, 0, first.connections)
    except Exception as error:
        yield from ((name, {"failure": f"startup failed: {error}"}) for name in names)
        return
    progress(f"started {system.name}")
    for name in names:
        try:
            yield name, measure(system, name, key_ranges)
        except Exception as error:
            yield name, {"failure": str(error)}


def schedule(options):
    """Yields the round, system and workloads of each deployment. The order rotates every round."""
    for number, nodes, api in itertools.product(range(options.rounds), (1, 3), ("s3", "records")):
        group = [name for name, workload in WORKLOADS.items() if name in options.workloads and (workload.api, workload.nodes) == (api, nodes)]
        deployments = collections.deque()
        for kind in map(SYSTEMS.get, options.systems):
            if names := [name for name in group if kind.supports(WORKLOADS[name])]:
                deployments.append((number + 1, kind(options, api, nodes), names))
        deployments.rotate(-number)
        yield from deployments


def run_rounds(options):
    options.output.mkdir(parents=True, exist_ok=True)
    results = {"date": time.strftime("%F"), "machine": describe_machine(options.data), "build": options.build, "seconds": options.seconds}
    results |= {"versions": {}, "runs": []}
    with contextlib.ExitStack() as cleanup:
        deployments = list(schedule(options))
        for _, system, _ in deployments:
            try:
                cleanup.enter_context(system).prepare()
            except Exception as error:
                progress(f"cannot prepare {system.name}: {error}")
                system.close()
        for number, system, names in deployments:
            for name, run in run_deployment(system, names, results["versions"]):
                run = {"round": number, "workload": name, "system": system.name, **run}
                results["runs"].append(run)
                report.save(results, options.output / "results.json")
                progress(f"round {number} {name:9} {system.name:12} {report.describe(run)}")
            system.close()
            if shutil.disk_usage(options.data).free < FREE_BYTES_MIN:
                shutil.rmtree(system.directory)
    if "links" in options.workloads:
        if wan.is_supported():
            results["links"] = links.compare(options)
            report.save(results, options.output / "results.json")
        else:
            progress(f"skipped the links: {links.UNSUPPORTED}")
    return results


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    options = parse_options()
    with tempfile.TemporaryDirectory(prefix="atoll-peers-", dir=options.data) as options.data:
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
        progress("finished; removing temporary data")
    return any(None in row.values() for row in rates.values()) or any("failure" in run or run["errors"] for run in results["runs"])


sys.exit(main())
