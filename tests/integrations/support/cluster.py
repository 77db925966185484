"""A local three-region cluster with one process per node and an optional WAN relay."""

import contextlib
import http.client
import itertools
import json
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

REGIONS = ("us-east", "eu-west", "ap-south")

# Generous timeout, so that the drills also pass on a busy machine.
TIMEOUT_SECONDS = 120

# Minimum grace period that a node accepts.
GARBAGE_GRACE_MS = 600_000

# Below the ephemeral port range, so that a client socket cannot take a killed node's port.
FIRST_PORT, LAST_PORT = 18800, 32000


class Failed(Exception):
    """A drill check failed."""


class Skipped(Exception):
    """A drill cannot run in this environment."""


def until(description, check, seconds=TIMEOUT_SECONDS, pause=0.1):
    """Polls `check` until it returns a truthy value, and returns that value."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            found = check()
            if found:
                return found
            reason = repr(found)
        except (OSError, ValueError, http.client.HTTPException, BotoCoreError, ClientError) as error:
            reason = error
        if time.monotonic() > deadline:
            raise Failed(f"timed out after {seconds} s waiting until {description}: {reason}")
        time.sleep(pause)


def is_incomplete_verification(result):
    """Returns whether `atoll verify --json` failed only because some checks need other nodes."""
    try:
        report = json.loads(result.stdout)
    except ValueError:
        return False
    return result.returncode == 1 and report.get("complete") is False and report.get("errors_found") is False


def command(*arguments, accept=lambda result: False, **environment):
    """Runs a command and returns its stdout. Raises Failed on a nonzero status that `accept` rejects."""
    result = subprocess.run(
        [str(argument) for argument in arguments],
        env={**os.environ, **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode and not accept(result):
        output = (result.stdout + result.stderr).strip().splitlines()[-12:]
        program = Path(arguments[0]).name
        raise Failed("\n  ".join([f"{program} {arguments[1]} exited with status {result.returncode}:", *output]))
    return result.stdout


def client(url, attempts, key=None):
    """Returns an S3 client that tries each request at most `attempts` times. `key` is `ID.SECRET`."""
    key_id, secret = key.split(".", 1) if key else (None, None)
    config = Config(
        signature_version="s3v4",
        s3={"addressing_style": "path"},
        retries={"mode": "standard", "total_max_attempts": attempts},
        connect_timeout=5,
        read_timeout=60,
        max_pool_connections=32,
    )
    return boto3.client("s3", endpoint_url=url, config=config, aws_access_key_id=key_id, aws_secret_access_key=secret)


class Node:
    def __init__(self, region, number, port, directory):
        self.region = region
        self.name = f"{region}-{number}"
        self.port = port
        self.url = f"http://127.0.0.1:{port}"
        self.s3_url = f"http://127.0.0.1:{port + 1}"
        self.data = directory / self.name
        self.log = directory / f"{self.name}.log"
        self.process = None
        # Additional lines for the node's table in regions.toml.
        self.options = ""
        # Headers for all requests to the native API.
        self.headers = {}
        self.s3 = client(self.s3_url, attempts=10)
        # Client without retries, for callers that track the outcome of each request.
        self.s3_once = client(self.s3_url, attempts=1)

    def get(self, path, headers=None):
        request = urllib.request.Request(self.url + path, headers=self.headers | (headers or {}))
        with urllib.request.urlopen(request, timeout=10) as response:
            return json.load(response)

    def is_ready(self):
        if self.process.poll() is not None:
            raise Failed(f"{self.name} exited with status {self.process.returncode}")
        return self.get("/health/ready")

    def is_connected(self):
        """Checks that the node is ready and connected to all regions."""
        return self.is_ready() and all(peer["link"] == "up" for peer in self.status()["peers"])

    def status(self):
        return self.get("/v1/cluster/status")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()


class Cluster:
    def __init__(self, atoll, nodes, directory, regions=REGIONS, first_port=FIRST_PORT):
        self.name, self.partitions, self.regions = "drill-objects", 16, regions
        # Additional TOML tables for regions.toml.
        self.tables = ""
        # The contents of the `http` and `objects` tables.
        self.http = "drain_ms = 0"
        self.objects = f"garbage_grace_ms = {GARBAGE_GRACE_MS}"
        # Additional lines for each `region` table.
        self.region_options = ""
        # The erasure coding scheme of each region that does not use the default.
        self.schemes = {}
        # The hubs of each spoke.
        self.hubs = {}
        self.atoll, self.directory = atoll, directory
        self.config, self.certificates = directory / "regions.toml", directory / "certs"
        numbers = list(itertools.product(regions, range(1, nodes + 1)))
        ports = free_ports(2 * len(numbers), first_port)
        self.nodes = [Node(*number, port, directory) for number, port in zip(numbers, ports[::2])]
        self.relay = None
        self.control = None
        self.peers = {region: [] for region in regions}

    def nodes_of(self, region):
        return [node for node in self.nodes if node.region == region]

    def run(self, *arguments, **options):
        """Runs an atoll command."""
        return command(self.atoll, *arguments, **options)

    def write_config(self):
        text = f'cluster = "{self.name}"\npartitions = {self.partitions}\nhttp = {{ {self.http} }}\n'
        text += f"objects = {{ {self.objects} }}\n"
        for region in self.regions:
            text += f'\n[[region]]\nid = "{region}"\n{self.region_options}'
            if region in self.schemes:
                text += f'erasure_coding = "{self.schemes[region]}"\n'
            if region in self.hubs:
                text += f"hubs = {json.dumps(self.hubs[region])}\n"
            for node in self.nodes_of(region):
                text += f'[[region.node]]\nid = "{node.name}"\nhttp = "127.0.0.1:{node.port}"\nquic = "127.0.0.1:{node.port}"\n'
                text += f's3 = "127.0.0.1:{node.port + 1}"\n{node.options}'
        self.config.write_text(text + self.tables)

    def start(self, over_relay):
        self.write_config()
        self.run("certs", "init", "--cluster", self.name, "--dir", self.certificates)
        for node in self.nodes:
            self.run("certs", "issue", "--region", node.region, "--node", node.name, "--dir", self.certificates)
        if over_relay:
            self.start_relay()
        self.start_nodes()

    def start_nodes(self):
        for node in self.nodes:
            self.start_node(node)
        for node in self.nodes:
            until(f"{node.name} is ready and connected", node.is_connected)

    def start_relay(self):
        arguments = ["wan", "--json", "--first-port", "0", "--control", "127.0.0.1:0", "--config", self.config]
        with open(self.directory / "relay.log", "ab") as log:
            self.relay = subprocess.Popen([self.atoll, *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)
        output = self.relay.stdout.readline()
        if not output:
            raise Failed(f"the relay did not start: {(self.directory / 'relay.log').read_text()}")
        output = json.loads(output)
        self.control = output["control"]
        for link in output["links"]:
            for path in link["paths"]:
                self.peers[link["from"]] += ["--peer", f"{path['node']}={path['listen']}"]

    def start_node(self, node, *options):
        arguments = ["serve", "--config", self.config, "--region", node.region, "--node", node.name]
        arguments += ["--data", node.data, "--certs", self.certificates, *self.peers[node.region], *options]
        with open(node.log, "ab") as log:
            node.process = subprocess.Popen([self.atoll, *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def create_bucket(self, name, versions=False):
        first = self.nodes[0].s3
        first.create_bucket(Bucket=name)
        if versions:
            first.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})

    def converge(self):
        """Waits until all regions have converged and no node is missing object chunks."""
        if len(self.regions) > 1:
            self.run("digest", "--config", self.config, "--wait", TIMEOUT_SECONDS)
        remaining = math.inf
        while remaining > 0:
            # The timeout restarts whenever there is progress.
            until(f"fewer than {remaining} chunks are missing", lambda limit=remaining: self.missing_chunks() < limit)
            remaining = self.missing_chunks()

    def missing_chunks(self):
        return sum(node.status()["missing_chunks"] for node in self.nodes)

    def stop_and_verify(self):
        """Stops all nodes gracefully, verifies their data directories and returns the reports.

        The cluster must have converged, because a missing chunk is an error.
        """
        for node in self.nodes:
            node.process.send_signal(signal.SIGTERM)
        for node in self.nodes:
            try:
                status = node.process.wait(TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                raise Failed(f"{node.name} is still running {TIMEOUT_SECONDS} s after SIGTERM") from None
            if status:
                raise Failed(f"{node.name} exited with status {status} after SIGTERM")
        verify = ("verify", "--json", "--strict", "--garbage-grace-ms", GARBAGE_GRACE_MS, "--config", self.config)
        outputs = [self.run(*verify, "--data", node.data, accept=is_incomplete_verification) for node in self.nodes]
        return [json.loads(output) for output in outputs]

    def chunk_mib(self):
        """Returns the total size of the chunk files on all nodes, in MiB."""
        return sum(file.stat().st_size for node in self.nodes for file in (node.data / "chunks").iterdir()) >> 20

    def kill_all(self):
        for node in self.nodes:
            node.kill()
        if self.relay:
            self.relay.kill()
            self.relay.communicate()

    def print_errors(self):
        """Prints the most recent errors in each node's log."""
        for node in self.nodes:
            lines = node.log.read_text(errors="replace").splitlines() if node.log.exists() else []
            lines = [line for line in lines if "ERROR" in line or "panicked" in line or line.startswith("error")]
            for line in lines[-3:]:
                print(f"{node.name}: {line}", file=sys.stderr)


def free_ports(count, first_port):
    """Returns `count` consecutive free ports."""
    for first in range(first_port, LAST_PORT - count, count):
        ports = range(first, first + count)
        with contextlib.ExitStack() as held, contextlib.suppress(OSError):
            for port, kind in itertools.product(ports, (socket.SOCK_STREAM, socket.SOCK_DGRAM)):
                held.enter_context(socket.socket(type=kind)).bind(("127.0.0.1", port))
            return ports
    raise Failed(f"cannot find {count} consecutive free ports between {first_port} and {LAST_PORT}")


@contextlib.contextmanager
def running(options, over_relay=False):
    """Yields a running cluster, then stops it and deletes its files."""
    directory = Path(tempfile.mkdtemp(prefix="atoll-drill-"))
    keep_files = False
    cluster = None
    try:
        cluster = Cluster(options.atoll, options.nodes, directory)
        cluster.start(over_relay)
        yield cluster
    except Exception:
        if cluster:
            cluster.print_errors()
        keep_files = options.keep
        raise
    finally:
        if cluster:
            cluster.kill_all()
        if keep_files:
            print(f"data and logs are in {directory}", file=sys.stderr)
        else:
            shutil.rmtree(directory, ignore_errors=True)
