"""Extends the cluster harness in cluster.py with per-case resources and client helpers."""

import contextlib
import functools
import json
import random
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

from cluster import FIRST_PORT, LAST_PORT, REGIONS, Cluster, Failed, Skipped

MIB = 1 << 20

# Timeout for CLI commands, which include whole backup jobs.
JOB_SECONDS = 600


class Sandbox(contextlib.ExitStack):
    """Owns the processes and the temporary directory of one case."""

    def __init__(self, options):
        super().__init__()
        self.options, self.clusters = options, []
        self.directory = Path(tempfile.mkdtemp(prefix="atoll-integration-"))

    def cluster(self, name, tables="", regions=REGIONS[:1], nodes=1, partitions=16, over_relay=False, prepare=None):
        """Starts a cluster, by default with a single node. `prepare` can modify it first."""
        note(f"starting cluster {name}")
        (self.directory / name).mkdir()
        # A random port range allows concurrent runs.
        first_port = random.randrange(FIRST_PORT, LAST_PORT - 1000)
        cluster = Cluster(self.options.atoll, nodes, self.directory / name, regions, first_port)
        cluster.name, cluster.partitions, cluster.tables = name, partitions, tables
        self.clusters.append(cluster)
        self.callback(cluster.kill_all)
        if prepare:
            prepare(cluster)
        cluster.start(over_relay)
        return cluster

    def spawn(self, program, *arguments, **options):
        if not shutil.which(program):
            raise Skipped(f"{program} is not installed")
        with open(self.directory / f"{Path(program).name}.log", "ab") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options}
            process = self.enter_context(subprocess.Popen([program, *map(str, arguments)], **options))
        self.callback(process.kill)
        return process

    def file(self, name, text):
        (self.directory / name).write_text(text)
        return self.directory / name


def case(function):
    """Runs the decorated function in a Sandbox, whose files are kept after a failure."""

    @functools.wraps(function)
    def run(options):
        sandbox, failed = Sandbox(options), False
        try:
            with sandbox:
                return function(sandbox)
        except Exception as error:
            failed = not isinstance(error, Skipped)
            raise
        finally:
            if failed:
                for cluster in sandbox.clusters:
                    cluster.print_errors()
                note(f"data and logs are in {sandbox.directory}")
            else:
                shutil.rmtree(sandbox.directory, ignore_errors=True)

    return run


def note(text):
    print(f"  {time.strftime('%T', time.gmtime())} {text}", file=sys.stderr, flush=True)


def check(condition, message):
    if not condition:
        raise Failed(message)


def check_equal(subject, found, expected):
    """Compares two dictionaries and reports the first differences."""
    keys = sorted(key for key in {*found, *expected} if found.get(key) != expected.get(key))
    lines = [f"\n  {key}: found {found.get(key)!r}, expected {expected.get(key)!r}" for key in keys[:10]]
    check(not keys, f"{subject}: {len(keys)} entries differ{''.join(lines)}")


def table(kind, **fields):
    """Returns a `[[kind]]` table for regions.toml."""
    return f"\n[[{kind}]]\n" + "".join(f"{key} = {json.dumps(value, default=str)}\n" for key, value in fields.items())


def request(node, method, path, body=None, headers=None):
    """Returns the open response. Raises OSError for a retryable failure, and otherwise Failed."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", **getattr(node, "headers", {}), **(headers or {})}
    try:
        return urllib.request.urlopen(urllib.request.Request(node.url + path, data, headers, method=method), timeout=60)
    except urllib.error.HTTPError as error:
        kind = OSError if error.code in (429, 503, 504) else Failed
        raise kind(f"{method} {path} on {node.name} returned {error.code}: {error.read().decode()}") from None


def cli(node, *arguments, fails=False):
    """Runs a client command and returns stdout. With `fails`, expects failure and adds stderr."""
    arguments = [*map(str, arguments), "--endpoint", node.url]
    result = subprocess.run(
        [node.process.args[0], *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=JOB_SECONDS
    )
    output = result.stdout + result.stderr
    check(bool(result.returncode) == fails, f"atoll {' '.join(arguments)} exited with status {result.returncode}:\n{output[-2000:]}")
    return output if fails else result.stdout


def cli_json(node, *arguments):
    return json.loads(cli(node, *arguments, "--json"))
