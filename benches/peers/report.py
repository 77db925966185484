"""Generates Markdown tables and SVG charts from benchmark results."""

import json
import os
import re
import subprocess
import sys
import textwrap
import time
from pathlib import Path
from statistics import median

from load import BATCH_RECORDS, WORKLOADS
from systems import SYSTEMS

# File name and description of the chart for each node count.
CHARTS = {1: ("peers-one-node.svg", "Throughput on one node"), 3: ("peers-three-nodes.svg", "Throughput on three nodes")}
PUBLISHED_SECONDS_MIN = 30
STARTED = time.monotonic()


def progress(text):
    print(f"{time.monotonic() - STARTED:5.0f} s  {text}", file=sys.stderr, flush=True)


def describe_machine(data):
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    file_system = subprocess.check_output(["df", "--output=fstype", data], text=True).split()[-1]
    return f"{len(os.sched_getaffinity(0))} CPUs ({model[1] if model else os.uname().machine}), {memory:.0f} GiB of memory and {file_system}"


def save(results, path):
    """Writes the results as JSON with one line per run."""
    path.write_text(json.dumps(results).replace('{"round"', '\n{"round"').replace(" \n", "\n") + "\n")


def operations(run):
    return run["succeeded"] * (BATCH_RECORDS if WORKLOADS[run["workload"]].operation == "batch" else 1)


def rate(run):
    return operations(run) / run["seconds"]


def p99(runs):
    return number(median(run["p99_ms"] for run in runs))


def server_cpu_us(run):
    return run["server_cpu_seconds"] * 1e6 / operations(run)


def client_percent(run):
    return run["client_cpu_seconds"] * 100 / run["seconds"]


def number(value):
    """Formats a value with three significant digits."""
    return f"{float(f'{value:.3g}'):,.10g}"


def describe(run):
    if "failure" in run:
        return f"FAILED: {run['failure']}"
    errors = f", {run['errors']} errors: {run['first_error']}" if run["errors"] else ""
    return f"{number(rate(run)):>8}/s, p99 {p99([run])} ms, {number(server_cpu_us(run))} µs CPU, client {client_percent(run):.0f}%{errors}"


def grouped(results):
    """Yields each measured workload with the completed runs of each system."""
    for name, workload in WORKLOADS.items():
        runs = [run for run in results["runs"] if run["workload"] == name]
        systems = {run["system"]: [] for run in sorted(runs, key=lambda run: run["system"])}
        for run in runs:
            if "failure" not in run:
                systems[run["system"]].append(run)
        if systems:
            yield workload, systems


def table(headings, alignment, rows):
    lines = ["| " + " | ".join(row) + " |" for row in (headings, *rows)]
    return "\n".join([lines[0], alignment, *lines[1:]])


def summary(results):
    rows = []
    for workload, systems in grouped(results):
        rates = {system: median(map(rate, runs)) for system, runs in systems.items() if runs}
        atoll, best = rates.pop("Atoll", None), max(rates, key=rates.get, default=None)
        peers = [f"{number(rates[best])} ({best})"] if best else []
        peers += [f"{system} failed" for system, runs in systems.items() if not runs]
        ratio = ("**{:.2f}×**" if atoll < rates[best] else "{:.2f}×").format(atoll / rates[best]) if atoll and best else ""
        cells = [number(atoll), p99(systems["Atoll"])] if atoll else ["", ""]
        rows.append([workload.title, *cells, "; ".join(peers), p99(systems[best]) if best else "", ratio])
    return table(["Workload", "Atoll, ops/s", "p99, ms", "Fastest peer, ops/s", "p99, ms", "Ratio"], "|---|" + "--:|" * 5, rows)


def details(results):
    rows = []
    for workload, systems in grouped(results):
        for index, (system, runs) in enumerate(systems.items()):
            cells, rates = ["failed", *[""] * 6], list(map(rate, runs))
            if runs:
                cells = [
                    number(median(rates)) + (f" ({number(min(rates))}–{number(max(rates))})" if len(runs) > 1 else ""),
                    p99(runs),
                    number(median(map(server_cpu_us, runs))),
                    f"{median(run['disk_read_bytes'] / operations(run) for run in runs) / 1024:,.1f}",
                    number(median(run["heap_bytes"] for run in runs) / 2**20),
                    f"{median(map(client_percent, runs)):.0f}%",
                    str(sum(run["errors"] for run in runs)),
                ]
            rows.append(["" if index else workload.title, system, *cells])
    headings = ["Workload", "System", "Ops/s", "p99, ms", "Server CPU, µs/op", "Disk reads, KiB/op", "Heap, MiB", "Client CPU", "Errors"]
    failures = [f"- {run['system']} failed `{run['workload']}` in round {run['round']}." for run in results["runs"] if "failure" in run]
    return "\n".join([table(headings, "|---|---|" + "--:|" * 7, rows), "", *failures]).strip()


def omissions(results):
    """Yields a sentence for each system that did not run all the workloads that it supports."""
    for kind in SYSTEMS.values():
        supported = [name for name, workload in WORKLOADS.items() if kind.supports(workload)]
        measured = {run["workload"] for run in results["runs"] if run["system"] == kind.name}
        if missing := [f"`{name}`" for name in supported if name not in measured]:
            yield f"{kind.name} was not measured" + (f" in {', '.join(missing)}." if measured else ".")


def conditions(results):
    versions = ", ".join(f"{name} {version}" + f" ({results['build']})" * (name == "Atoll") for name, version in results["versions"].items())
    rounds = max(run["round"] for run in results["runs"])
    method = f"the median of {rounds} runs" if rounds > 1 else "one run"
    text = (
        f"Measured on {results['date']} with {results['machine']}. Each value is {method} of {results['seconds']:g} s, on a store that was "
        f"loaded with {results['loaded_mib']:,} MiB of objects or {results['loaded_records']:,} records and has {results['cache_mib']} MiB of page cache per node. "
        "Valkey keeps all data in memory."
    )
    if any(omissions(results)):
        text += " Not every peer ran every workload."
    return textwrap.fill(f"{text} Versions: {versions}.", 100, break_on_hyphens=False)


def chart(title, panels):
    """Draws a bar chart with its own linear scale for each workload, in two columns."""
    panel_width, panel_height, bar_width = 420, 136, 160
    width, height = 2 * panel_width + 20, 64 + (len(panels) + 1) // 2 * panel_height
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="13" fill="#1f2933">',
        f'<title>{title}</title><rect width="100%" height="100%" rx="8" fill="#fff"/>',
        f'<text x="20" y="28" font-size="17" font-weight="bold">{title}</text>',
        '<text x="20" y="48" fill="#52606d">Sustained operations per second; longer bars are better. The p99 latency is in parentheses.</text>',
    ]
    for index, (workload, systems) in enumerate(panels):
        lines.append(f'<g transform="translate({116 + index % 2 * panel_width} {80 + index // 2 * panel_height})">')
        lines.append(f'<text x="-96" font-weight="bold">{workload.title}</text>')
        scale = bar_width / max((rate(run) for runs in systems.values() for run in runs), default=1)
        for row, (system, runs) in enumerate(systems.items()):
            y, rates, color = 10 + row * 20, list(map(rate, runs)) or [0], "#14a3a8" if system == "Atoll" else "#bcc5ce"
            label = f"{number(median(rates))} ({p99(runs)} ms)" if runs else "failed"
            lines.append(
                f'<text x="-96" y="{y + 12}">{system}</text><rect y="{y}" width="{median(rates) * scale:.1f}" height="15" fill="{color}"/>'
                f'<path d="M{min(rates) * scale:.1f} {y + 7.5}H{max(rates) * scale:.1f}" stroke="#1f2933"/>'
                f'<text x="{max(rates) * scale + 6:.1f}" y="{y + 12}">{label}</text>'
            )
        lines.append("</g>")
    return "\n".join([*lines, "</svg>\n"])


def replace_section(path, name, *paragraphs, tool="peers"):
    start, end = f"<!-- bench-{tool}: {name} -->", f"<!-- bench-{tool}: end -->"
    text, count = re.subn(f"(?s){start}.*?{end}", lambda _: "\n\n".join([start, *paragraphs, end]), path.read_text())
    if count != 1:
        raise SystemExit(f"{path} must contain one section from {start} to {end}")
    path.write_text(text)


def publish(results):
    """Updates the checked-in results, the charts and the marked sections of the documentation."""
    if results["seconds"] < PUBLISHED_SECONDS_MIN or not results["cache_mib"]:
        raise SystemExit(f"published results require --seconds {PUBLISHED_SECONDS_MIN} or more and a limited page cache")
    save(results, Path("benches/peers/results.json"))
    images, manual = [], Path("docs/reference/performance.md")
    for nodes, (file, title) in CHARTS.items():
        if panels := [(workload, systems) for workload, systems in grouped(results) if workload.nodes == nodes]:
            Path("docs/images", file).write_text(chart(title, panels))
            images.append(f"![{title}](../images/{file})")
    replace_section(manual, "summary", conditions(results), summary(results), *images)
    omitted = textwrap.fill(" ".join(omissions(results)), 100, break_on_hyphens=False)
    replace_section(manual, "details", f"{details(results)}\n\n{omitted}".strip())
    replace_section(Path("README.md"), "summary", *(image.replace("../", "docs/") for image in images[:1]), summary(results), conditions(results))


def link_table(rates):
    systems = list(next(iter(rates.values())))
    rows = [[link, *("failed" if mbit is None else number(mbit) for mbit in row.values())] for link, row in rates.items()]
    return table(["Link", *(f"{system}, Mbit/s" for system in systems)], "|---|" + "--:|" * len(systems), rows)


def publish_links(results):
    """Updates the replication rates, which can be measured without the other workloads."""
    text = f"Measured once per link on {results['date']} with {results['machine']}. Atoll: {results['build']}."
    for path in "README.md", "docs/reference/performance.md":
        replace_section(Path(path), "links", link_table(results["links"]), textwrap.fill(text, 100))
