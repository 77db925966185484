"""A cluster of three regions on this machine, each node a process of its own, with a relay between the regions where one is wanted."""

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

# How long something may take that takes a moment on an idle machine.
PATIENCE_SECONDS = 120

# The shortest that a node takes.
GARBAGE_GRACE_MS = 600_000

# Below the ports that systems give to clients: one of these could take that of a node that was killed.
FIRST_PORT, LAST_PORT = 18800, 32000


class Failed(Exception):
    """Something is not as it must be. The text says what."""


class Skipped(Exception):
    """A part cannot run here. The text says why."""


def until(what, look):
    """Waits until `look` gives something true, and gives that."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            found = look()
            if found:
                return found
            why = repr(found)
        except (OSError, ValueError, http.client.HTTPException, BotoCoreError, ClientError) as error:
            why = error
        if time.monotonic() > deadline:
            raise Failed(f"waited {PATIENCE_SECONDS} s until {what}: {why}")
        time.sleep(0.1)


def command(*arguments, **environment):
    """Runs a program to its end, and gives its output."""
    ran = subprocess.run(
        [str(argument) for argument in arguments],
        env={**os.environ, **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if ran.returncode:
        said = (ran.stdout + ran.stderr).strip().splitlines()[-12:]
        program = Path(arguments[0]).name
        raise Failed("\n  ".join([f"{program} {arguments[1]} ended with status {ran.returncode}:", *said]))
    return ran.stdout


def client(url, attempts):
    """A client of S3 that tries so often."""
    config = Config(
        signature_version="s3v4",
        s3={"addressing_style": "path"},
        retries={"mode": "standard", "total_max_attempts": attempts},
        connect_timeout=5,
        read_timeout=60,
        max_pool_connections=32,
    )
    return boto3.client("s3", endpoint_url=url, config=config)


class Node:
    def __init__(self, region, number, port, folder):
        self.region = region
        self.name = f"{region}-{number}"
        self.port = port
        self.url = f"http://127.0.0.1:{port}"
        self.s3_url = f"http://127.0.0.1:{port + 1}"
        self.data = folder / self.name
        self.log = folder / f"{self.name}.log"
        self.process = None
        self.s3 = client(self.s3_url, attempts=10)
        # For those who must know what has become of each request.
        self.s3_once = client(self.s3_url, attempts=1)

    def get(self, path):
        with urllib.request.urlopen(self.url + path, timeout=10) as answer:
            return json.load(answer)

    def serves(self):
        if self.process.poll() is not None:
            raise Failed(f"{self.name} ended with status {self.process.returncode}")
        return self.get("/health/ready")

    def is_linked(self):
        """Whether it serves, is connected to the other regions, and knows what data they have."""
        return self.serves() and self.get("/v1/data") and all(peer["link"] == "up" for peer in self.status()["peers"])

    def status(self):
        return self.get("/v1/cluster/status")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()


class Cluster:
    def __init__(self, atoll, nodes, folder):
        self.atoll, self.folder = atoll, folder
        self.config, self.certificates = folder / "regions.toml", folder / "certs"
        numbers = list(itertools.product(REGIONS, range(1, nodes + 1)))
        ports = free_ports(2 * len(numbers))
        self.nodes = [Node(*number, port, folder) for number, port in zip(numbers, ports[::2])]
        self.relay = None
        self.control = None
        self.peers = {region: [] for region in REGIONS}

    def nodes_of(self, region):
        return [node for node in self.nodes if node.region == region]

    def run(self, *arguments):
        """A command of Atoll."""
        return command(self.atoll, *arguments)

    def start(self, over_relay):
        text = 'cluster = "drill-objects"\npartitions = 16\nhttp = { drain_ms = 0 }\n'
        text += f"objects = {{ garbage_grace_ms = {GARBAGE_GRACE_MS} }}\n"
        for region in REGIONS:
            text += f'\n[[region]]\nid = "{region}"\n'
            for node in self.nodes_of(region):
                text += f'[[region.node]]\nid = "{node.name}"\nhttp = "127.0.0.1:{node.port}"\nquic = "127.0.0.1:{node.port}"\n'
                text += f's3 = "127.0.0.1:{node.port + 1}"\n'
        self.config.write_text(text)
        self.run("certs", "init", "--cluster", "drill-objects", "--dir", self.certificates)
        for node in self.nodes:
            self.run("certs", "issue", "--region", node.region, "--node", node.name, "--dir", self.certificates)
        if over_relay:
            self.start_relay()
        self.start_nodes()

    def start_nodes(self):
        for node in self.nodes:
            self.start_node(node)
        for node in self.nodes:
            until(f"{node.name} serves and is linked", node.is_linked)

    def start_relay(self):
        arguments = ["wan", "--json", "--first-port", "0", "--control", "127.0.0.1:0", "--config", self.config]
        with open(self.folder / "relay.log", "ab") as log:
            self.relay = subprocess.Popen([self.atoll, *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)
        said = self.relay.stdout.readline()
        if not said:
            raise Failed(f"the relay does not start: {(self.folder / 'relay.log').read_text()}")
        said = json.loads(said)
        self.control = said["control"]
        for link in said["links"]:
            for path in link["paths"]:
                self.peers[link["from"]] += ["--peer", f"{path['node']}={path['listen']}"]

    def start_node(self, node):
        arguments = ["serve", "--config", self.config, "--region", node.region, "--node", node.name]
        arguments += ["--data", node.data, "--certs", self.certificates, *self.peers[node.region]]
        with open(node.log, "ab") as log:
            node.process = subprocess.Popen([self.atoll, *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def make_bucket(self, name, versions=False):
        """A bucket that all nodes know."""
        first = self.nodes[0].s3
        first.create_bucket(Bucket=name)
        if versions:
            first.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
        for node in self.nodes:
            until(
                f"{node.name} knows the bucket {name}",
                lambda node=node: versions == (node.s3.get_bucket_versioning(Bucket=name).get("Status") == "Enabled"),
            )

    def converge(self):
        """Waits until all regions have the same data, and all nodes the bytes of all objects."""
        self.run("digest", "--config", self.config, "--wait", PATIENCE_SECONDS)
        left = math.inf
        while left > 0:
            # However long it takes, while it goes on.
            until(f"fewer than {left} chunks are missing", lambda most=left: self.missing_chunks() < most)
            left = self.missing_chunks()

    def missing_chunks(self):
        return sum(node.status()["missing_chunks"] for node in self.nodes)

    def stop_and_verify(self):
        """Ends all nodes in order, and has their folders checked. They have converged: none may lack a chunk. Gives the reports."""
        for node in self.nodes:
            node.process.send_signal(signal.SIGTERM)
        for node in self.nodes:
            try:
                status = node.process.wait(PATIENCE_SECONDS)
            except subprocess.TimeoutExpired:
                raise Failed(f"{node.name} does not end {PATIENCE_SECONDS} s after SIGTERM") from None
            if status:
                raise Failed(f"{node.name} ended with status {status} after SIGTERM")
        verify = ("verify", "--json", "--strict", "--garbage-grace-ms", GARBAGE_GRACE_MS)
        return [json.loads(self.run(*verify, "--data", node.data)) for node in self.nodes]

    def chunk_mib(self):
        """What the files of chunks take on all nodes."""
        return sum(file.stat().st_size for node in self.nodes for file in (node.data / "chunks").iterdir()) >> 20

    def end(self):
        for node in self.nodes:
            node.kill()
        if self.relay:
            self.relay.kill()
            self.relay.communicate()

    def print_errors(self):
        """The last errors that each node has logged."""
        for node in self.nodes:
            lines = node.log.read_text(errors="replace").splitlines() if node.log.exists() else []
            lines = [line for line in lines if "ERROR" in line or "panicked" in line or line.startswith("error")]
            for line in lines[-3:]:
                print(f"{node.name}: {line}", file=sys.stderr)


def free_ports(count):
    """So many ports in a row that nobody uses."""
    for first in range(FIRST_PORT, LAST_PORT - count, count):
        ports = range(first, first + count)
        with contextlib.ExitStack() as held, contextlib.suppress(OSError):
            for port, kind in itertools.product(ports, (socket.SOCK_STREAM, socket.SOCK_DGRAM)):
                held.enter_context(socket.socket(type=kind)).bind(("127.0.0.1", port))
            return ports
    raise Failed(f"there are no {count} free ports in a row from {FIRST_PORT} to {LAST_PORT}")


@contextlib.contextmanager
def running(options, over_relay=False):
    """A cluster that serves, and ends with all of its files."""
    folder = Path(tempfile.mkdtemp(prefix="atoll-drill-"))
    is_kept = False
    cluster = None
    try:
        cluster = Cluster(options.atoll, options.nodes, folder)
        cluster.start(over_relay)
        yield cluster
    except Exception:
        if cluster:
            cluster.print_errors()
        is_kept = options.keep
        raise
    finally:
        if cluster:
            cluster.end()
        if is_kept:
            print(f"data and logs are in {folder}", file=sys.stderr)
        else:
            shutil.rmtree(folder, ignore_errors=True)
