"""Runs Atoll or MinIO in a chain of network namespaces that emulated WAN links connect."""

import contextlib
import ctypes
import http.client
import itertools
import os
import re
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import NamedTuple

from load import Failed

HTTP_PORT, S3_PORT = 8100, 9100
TIMEOUT_SECONDS = 90
LIBC = ctypes.CDLL(None, use_errno=True)


class Link(NamedTuple):
    rtt_ms: float
    mbit: float
    loss_percent: float

    def __str__(self):
        loss = f"{self.loss_percent:g}%" if self.loss_percent else "no"
        return f"{self.rtt_ms:g} ms, {self.mbit:g} Mbit/s, {loss} loss"

    def bytes_in(self, seconds):
        return int(self.mbit * 125e3 * seconds)


def is_supported():
    has_tools = os.access("/dev/net/tun", os.W_OK) and shutil.which("ip")
    return has_tools and subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode == 0


def until(description, condition):
    deadline, error = time.monotonic() + TIMEOUT_SECONDS, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (Failed, OSError) as failure:
            error = failure
        time.sleep(0.2)
    raise Failed(f"timed out waiting until {description}: {error}")


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def enter_namespace(file):
    if LIBC.setns(file.fileno(), 0):
        raise OSError(ctypes.get_errno(), "setns failed")


class Site:
    """A network namespace with one address. Its clients reach it without crossing a link."""

    def __init__(self, name, address, holder):
        self.name, self.address, self.servers = name, address, []
        self.namespace = f"/proc/{holder.pid}/ns/net"
        self.statistics = Path(f"/proc/{holder.pid}/net/dev")

    @contextlib.contextmanager
    def entered(self):
        """Moves the calling thread into the site. New sockets and processes remain there."""
        with open("/proc/thread-self/ns/net") as previous, open(self.namespace) as namespace:
            enter_namespace(namespace)
            try:
                yield
            finally:
                enter_namespace(previous)

    def socket(self):
        with self.entered():
            return socket.socket()

    @contextlib.contextmanager
    def open(self, port, method, path, body=None, headers=None):
        with contextlib.closing(http.client.HTTPConnection(self.address, port, timeout=TIMEOUT_SECONDS)) as connection:
            with self.entered():
                connection.connect()
            connection.request(method, path, body, headers or {})
            response = connection.getresponse()
            if response.status >= 300:
                raise Failed(f"{method} {path} in {self.name}: {response.status} {response.read(400)}")
            yield response

    def request(self, *arguments):
        with self.open(*arguments) as response:
            return response.read()

    def metrics(self, *names):
        """Returns the values of all series of each metric on the site's first node."""
        page = self.request(HTTP_PORT, "GET", "/metrics").decode()
        return [[float(value) for value in re.findall(rf"\natoll_{name}{{.*}} (\S+)", page)] for name in names]

    def wire_bytes(self):
        """Returns the size of the IP packets that the site has received over links."""
        return sum(map(int, re.findall(r"wan\d: *(\d+)", self.statistics.read_text())))


class Deployment(contextlib.ExitStack):
    """Owns the sites, processes and client threads of one measurement."""

    def __init__(self, options, link, logs):
        super().__init__()
        self.options, self.link, self.logs = options, link, logs
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="atoll-links-", dir=options.data)))
        self.environment = {"PATH": os.environ["PATH"], "HOME": self.directory}
        self.sites, self.emulators, self.errors = [], [], []
        self.stopped = threading.Event()
        self.callback(self.stopped.set)

    def spawn(self, arguments, **streams):
        process = self.enter_context(subprocess.Popen(list(map(str, arguments)), cwd=self.directory, env=self.environment, **streams))
        self.callback(process.kill)
        return process

    def spawn_helper(self, *arguments):
        """Starts a process and waits for its first line of output."""
        process = self.spawn(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        if not process.stdout.readline():
            raise Failed(f"cannot start {arguments}")
        return process

    def command(self, line):
        program, *arguments = line.split()
        return [self.options.binary if program == "atoll" else program, *arguments]

    def run(self, site, line):
        environment = self.environment | {"ATOLL_ENDPOINT": f"http://{site.address}:{HTTP_PORT}"}
        with site.entered():
            result = subprocess.run(self.command(line), cwd=self.directory, env=environment, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
        if result.returncode:
            raise Failed(f"{line}: {result.stderr[-500:]}")
        return result.stdout

    def serve(self, site, line):
        with site.entered(), open(self.logs / f"{site.name}.log", "ab") as log:
            site.servers.append(self.spawn(self.command(line), stdin=subprocess.DEVNULL, stdout=log, stderr=log))

    def connect_sites(self, names, route_options=""):
        for number, name in enumerate(names, 1):
            site = Site(name, f"10.77.0.{number}", self.spawn_helper("unshare", "--net", "sh", "-c", "echo; exec cat"))
            self.run(site, "ip link set lo up")
            self.sites.append(site)
        self.source, self.target = self.sites[0], self.sites[-1]
        for number, (left, right) in enumerate(itertools.pairwise(self.sites)):
            device = f"wan{number}"
            # A starved emulator would add delay and loss.
            self.emulators.append(self.spawn_helper("nice", "-n", -10, self.options.wanlink, left.namespace, right.namespace, device, *self.link))
            for site, peer in (left, right), (right, left):
                self.run(site, f"ip address add {site.address}/32 dev {device}")
                self.run(site, f"ip link set {device} txqueuelen 20000 up")
                self.run(site, f"ip route add {peer.address} dev {device} {route_options}")

    def background(self, function):
        """Runs a client in a thread. An exception fails the measurement."""

        def run():
            try:
                function()
            except Exception as error:
                self.errors.append(error)

        threading.Thread(target=run, daemon=True).start()

    def repeat(self, function, pause=0):
        def run():
            while not self.stopped.wait(pause):
                function()

        self.background(run)

    def cpu_seconds(self):
        groups = {site.name: site.servers for site in self.sites} | {"link": self.emulators}
        used = {name: sum(cpu_seconds(process.pid) for process in group) for name, group in groups.items()}
        idle_ticks = sum(map(int, Path("/proc/stat").read_text().split()[4:6]))
        return used | {"client": time.process_time(), "idle": idle_ticks / os.sysconf("SC_CLK_TCK")}

    def has_heartbeats(self):
        return True


class Atoll(Deployment):
    name = "Atoll"
    # The default of `health.peer_phi`.
    PHI_MAX = 8

    def start(self, has_hub=False, placement=None):
        self.connect_sites(["source", "hub", "target"] if has_hub else ["source", "target"])
        self.run(self.source, "atoll certs init --cluster bench --dir certs")
        config = 'cluster = "bench"\n[auth]\nanonymous = "admin"\n'
        for site in self.sites:
            config += f'[[region]]\nid = "{site.name}"\n'
            if has_hub and site.name != "hub":
                config += 'hubs = ["hub"]\n'
            for node in range(self.options.nodes):
                address = f"{site.address}:{HTTP_PORT + node}"
                config += f'[[region.node]]\nid = "{site.name}-{node}"\nhttp = "{address}"\nquic = "{address}"\ns3 = "{site.address}:{S3_PORT + node}"\n'
                self.run(site, f"atoll certs issue --region {site.name} --node {site.name}-{node} --dir certs")
        (self.directory / "regions.toml").write_text(config)
        for site in self.sites:
            self.start_site(site)
        for site in self.sites:
            until(f"{site.name} is ready", lambda: site.request(HTTP_PORT, "GET", "/health/region"))
        until("the links are up", self.has_heartbeats)
        if placement:
            self.run(self.source, f"atoll placement create placed {placement} --transit proxy")
            self.run(self.source, "atoll namespace put bench --placement placed")
        self.source.request(S3_PORT, "PUT", "/bench")

    def start_site(self, site):
        for node in range(self.options.nodes):
            self.serve(site, f"atoll serve --config regions.toml --region {site.name} --node {site.name}-{node} --data {site.name}/{node} --certs certs")

    @contextlib.contextmanager
    def target_replaced(self):
        """Destroys the target, and afterward starts it with empty disks."""
        while self.target.servers:
            with self.target.servers.pop() as server:
                server.kill()
        shutil.rmtree(self.directory / "target")
        yield
        self.start_site(self.target)

    @contextlib.contextmanager
    def source_paused(self):
        self.run(self.source, f"atoll link pause {self.sites[1].name}")
        yield
        self.run(self.source, f"atoll link resume {self.sites[1].name}")

    def object_bytes(self):
        return sum(*self.target.metrics("chunks_bytes"))

    def has_heartbeats(self):
        samples = [site.metrics("link_up", "link_phi") for site in (self.source, self.target)]
        return all(up and all(up) and all(phi < self.PHI_MAX for phi in phis) for up, phis in samples)


class MinioReno(Deployment):
    name, congestion_control = "MinIO on Reno", "reno"

    def start(self):
        self.connect_sites(["source", "target"], f"congctl {self.congestion_control}")
        self.environment |= {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "MINIO_CI_CD": "on"}
        for site in self.sites:
            self.environment[f"MC_HOST_{site.name}"] = f"http://minioadmin:minioadmin@{site.address}:{S3_PORT}"
            self.serve(site, f"minio server --address :{S3_PORT} data-{site.name}")
        for site in self.sites:
            until(f"{site.name} is ready", lambda: site.request(S3_PORT, "GET", "/minio/health/cluster") == b"")
        self.received = {}
        for line in ("admin replicate add source target", "mb source/bench", "anonymous set public source/bench"):
            self.run(self.source, f"mc {line}")

    def object_bytes(self):
        """Returns the TCP payload received. Concurrent objects can take a minute to complete."""
        sockets = self.run(self.target, f"ss --tcp --info --numeric --oneline dst {self.source.address}")
        self.received |= re.findall(r"(\S+:\d+ +\S+:\d+) .*bytes_received:(\d+)", re.sub(" +", " ", sockets))
        return sum(map(int, self.received.values()))


class MinioBbr(MinioReno):
    name, congestion_control = "MinIO on BBR", "bbr"
