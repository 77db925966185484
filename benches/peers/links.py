"""Measures replication over emulated WAN links. See `scripts/bench/links --help`."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import wan
from link_scenarios import SCENARIOS, Finding

LINKS = {"clean": wan.Link(100, 300, 0), "lossy": wan.Link(100, 300, 0.1), "poor": wan.Link(200, 100, 1)}
SYSTEMS = {"atoll": [wan.Atoll], "minio": [wan.MinioReno, wan.MinioBbr]}
COMPARISON_SECONDS = 20
# MinIO uses one connection per object, so a smaller backlog would limit its rate on a lossy link.
COMPARISON_BACKLOG_MIB = 400
UNSUPPORTED = "emulated links require root, iproute2, network namespaces and /dev/net/tun"
# The exit status that scripts/test reports as a skipped step.
SKIPPED = 75


def parse_link(text):
    return LINKS.get(text) or wan.Link(*map(float, text.split(",")))


def parse_options(arguments=None):
    parser = argparse.ArgumentParser(prog="scripts/bench/links", usage="see scripts/bench/links --help", allow_abbrev=False)
    parser.add_argument("--binary", type=os.path.abspath, required=True)
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--links", nargs="+", type=parse_link, default=list(LINKS.values()))
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--object-kib", type=int, default=4096)
    parser.add_argument("--backlog-mib", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--data", type=os.path.abspath)
    parser.add_argument("--output", type=Path, default="target/bench-links")
    return parser.parse_args(arguments)


def build_emulator(options):
    options.output.mkdir(parents=True, exist_ok=True)
    options.wanlink = options.output.resolve() / "wanlink"
    subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-o", options.wanlink, Path(__file__).with_name("wanlink.c")], check=True)


def measure(options, system, scenario, link):
    """Prints the findings of a scenario. Returns its rate, if any, and whether it met its targets."""
    logs = options.output / "-".join([system.__name__.lower(), scenario, *(f"{value:g}" for value in link)])
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir()
    try:
        with system(options, link, logs) as deployment:
            findings = list(SCENARIOS[scenario](deployment))
            mbit = round(deployment.mbit, 1)
    except Exception as error:
        findings, mbit = [Finding(f"{error!r}; see the logs in {logs}", False)], None
    print(f"{system.name}, {scenario}: {link}")
    for text, is_met in findings:
        print(f"  {'' if is_met else 'MISSED':6} {text}", flush=True)
    return mbit, all(finding.is_met for finding in findings)


def compare(peers):
    """Returns the object replication rate by link and system, for the options of bench-peers."""
    options = parse_options([f"--binary={peers.binary}", f"--data={peers.data}", f"--output={peers.output}", f"--seconds={COMPARISON_SECONDS}"])
    options.backlog_mib = COMPARISON_BACKLOG_MIB
    build_emulator(options)
    systems = [system for name in peers.systems for system in SYSTEMS.get(name, [])]
    return {str(link): {system.name: measure(options, system, "objects", link)[0] for system in systems} for link in options.links if systems}


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    options = parse_options()
    if not wan.is_supported():
        print(UNSUPPORTED)
        return SKIPPED
    build_emulator(options)
    results = [measure(options, wan.Atoll, scenario, link)[1] for scenario in options.scenarios for link in options.links]
    print(f"{sum(results)} of {len(results)} measurements met their targets")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
