"""Samples the resource usage of the soak test, and checks that it levels off."""

import collections
import contextlib
import csv
import http.client
import os
import re
import statistics
import time
import urllib.request
from pathlib import Path

from harness import MIB, check, note

# The regions are added, and the caches and retention periods fill, in this share of a run.
WARM_UP = 0.4
# The warm-up of a shorter run ends before the retention periods.
PLATEAU_SECONDS_MIN = 1800
# Allowed growth between the medians of the two halves after the warm-up, as a factor and a constant.
# Linear growth from zero has the factor 1.55.
GROWTH_MAX = {
    "memory_mib": (1.1, 8),
    "descriptors": (1.1, 8),
    "threads": (1.1, 8),
    # Each of the 13 column families gains three files between compactions, which can be rare.
    "sst_descriptors": (1, 39),
    "disk_mib": (1.15, 8),
}


def process_usage(process):
    """Memory excludes file-backed pages, which the kernel can reclaim."""
    with contextlib.suppress(OSError):
        directory = Path(f"/proc/{process.pid}")
        if memory := re.findall(r"(?:RssAnon|VmSwap):\s+(\d+)", (directory / "status").read_text()):
            ticks = sum(map(int, (directory / "stat").read_text().rsplit(")")[-1].split()[11:13]))
            is_sst = []
            for link in (directory / "fd").iterdir():
                with contextlib.suppress(FileNotFoundError):
                    is_sst.append(os.readlink(link).endswith(".sst"))
            return {
                "memory_mib": sum(map(int, memory)) / 1024,
                "descriptors": is_sst.count(False),
                "sst_descriptors": is_sst.count(True),
                "threads": len(os.listdir(directory / "task")),
                "cpu_seconds": ticks / os.sysconf("SC_CLK_TCK"),
            }
    return {}


def cache_usage(node):
    """Returns the part of a node's memory that RocksDB accounts for, unless the node is down or frozen."""
    with contextlib.suppress(OSError, http.client.HTTPException):
        request = urllib.request.Request(f"{node.url}/metrics", headers=node.headers)
        with urllib.request.urlopen(request, timeout=1) as response:
            page = response.read().decode()
        sizes = re.findall(r"^atoll_storage_(?:block_cache|memtable)_bytes.* (\S+)$", page, re.MULTILINE)
        return {"caches_mib": sum(map(float, sizes)) / MIB}
    return {}


def disk_usage(root):
    """Counts the audit log and RocksDB's diagnostics separately, because neither rotates in an hour."""
    usage = collections.Counter()
    for directory, _, names in os.walk(root):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                size = os.stat(f"{directory}/{name}").st_blocks * 512 / MIB
                is_log = directory.endswith("/audit") or name.startswith("LOG")
                usage["logs_mib" if is_log else "disk_mib"] += size
                if directory.endswith("/db") and not is_log:
                    usage["database_mib"] += size
    return dict(usage)


class Usage:
    def __init__(self, file):
        self.started, self.samples = time.monotonic(), collections.defaultdict(list)
        self.writer = csv.DictWriter(file, ["seconds", "name", *GROWTH_MAX, "caches_mib", "database_mib", "logs_mib", "cpu_seconds"])
        self.writer.writeheader()

    def elapsed(self):
        return time.monotonic() - self.started

    def record(self, name, values):
        values = {column: round(value, 1) for column, value in (values | {"seconds": self.elapsed()}).items()}
        self.samples[name].append(values)
        self.writer.writerow(values | {"name": name})

    def check_plateau(self, seconds, restarted):
        """Checks only the disk usage of the `restarted` nodes, because a restart resets the rest."""
        start, middle, growing = seconds * WARM_UP, seconds * (1 + WARM_UP) / 2, []
        for name, samples in self.samples.items():
            for column, (factor, constant) in GROWTH_MAX.items():
                halves = [
                    [sample[column] for sample in samples if column in sample and low <= sample["seconds"] < high]
                    for low, high in ((start, middle), (middle, seconds))
                ]
                if not any(column in sample for sample in samples) or (name in restarted and column != "disk_mib"):
                    continue
                before, after = (statistics.median(half or [float("nan")]) for half in halves)
                note(line := f"{name} {column}: {before:.0f}, then {after:.0f} (limit {before * factor + constant:.0f})")
                # Missing samples also fail this comparison.
                if not after <= before * factor + constant:
                    growing.append(line)
        if seconds < PLATEAU_SECONDS_MIN:
            note(f"these limits are not enforced in a run of less than {PLATEAU_SECONDS_MIN} s")
        else:
            check(not growing, f"usage has not leveled off: {'; '.join(growing)}")
