"""Starts each system on loopback. Settings that are not listed here keep their defaults."""

import contextlib
import os
import re
import secrets
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path

import load
from load import Failed
from page_cache import PageCache

STARTUP_SECONDS = 40
# Bounds the wait for background work, such as compaction, before a measurement.
SETTLE_SECONDS = 2
# `atoll serve DIR` creates clusters with this partition count.
ATOLL_CLUSTER = 'cluster = "bench"\npartitions = 128\n'


class System(contextlib.ExitStack):
    """Owns the processes and ports of one deployment."""

    node_counts = (1, 3)
    # Number of 4 KiB objects that are loaded for reads, unless `put-4k` has written more.
    small_objects_min = 10_000

    def __init__(self, options, api, nodes):
        super().__init__()
        self.options, self.api, self.nodes, self.processes = options, api, nodes, []
        self.directory = Path(tempfile.mkdtemp(dir=options.data))
        self.environment = {"PATH": os.environ["PATH"], "HOME": self.directory, "TMPDIR": self.directory}
        self.credentials = "GK" + secrets.token_hex(12), secrets.token_hex(32)
        self.caches = []
        # Client connections are spread evenly over these ports.
        self.ports = self.reserve_ports(nodes)

    @classmethod
    def supports(cls, workload):
        return workload.api in cls.apis and workload.nodes in cls.node_counts

    def prepare(self):
        """Runs before the first measurement of any system. Must leave no process running."""

    def reserve_ports(self, count):
        """Returns OS-assigned ports. Idle sockets keep the ports from being assigned again."""
        holders = [self.enter_context(socket.socket()) for _ in range(count)]
        for holder in holders:
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind(("127.0.0.1", 0))
        return [holder.getsockname()[1] for holder in holders]

    def command(self, line):
        program, *arguments = line.split()
        return {"args": [self.options.binary if program == "atoll" else program, *arguments], "cwd": self.directory, "env": self.environment}

    def spawn(self, line):
        command = self.command(line)
        if self.options.cache_mib:
            self.caches.append(self.enter_context(PageCache(self.options.cache_mib << 20)))
            command["args"] = self.caches[-1].confine(command["args"])
        with open(self.options.output / f"{self.name.lower()}.log", "ab") as log:
            process = self.enter_context(subprocess.Popen(**command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
        self.callback(process.kill)
        self.processes.append(process)

    def run(self, line, stdin=""):
        result = subprocess.run(**self.command(line), input=stdin, capture_output=True, text=True, timeout=STARTUP_SECONDS, check=False)
        if result.returncode:
            raise Failed(f"{line}: {result.stderr[-500:]}")
        return result.stdout

    def retry(self, function, *arguments, **options):
        deadline = time.monotonic() + STARTUP_SECONDS
        while True:
            try:
                return function(*arguments, **options)
            except Failed:
                if time.monotonic() > deadline or any(process.poll() is not None for process in self.processes):
                    raise
                time.sleep(0.1)

    def version(self):
        return re.search(rf"{self.name.lower().split('-')[0]}[^=]*=(\d+(\.\d+){{1,2}})", os.environ["PEER_PACKAGES"])[1]

    def request(self, operation, size):
        return load.s3(self.credentials, operation, size)

    def create_bucket(self):
        self.retry(load.generate, load.signed(self.credentials, "PUT", "/bench"), self.ports, requests=1)

    def cpu_seconds(self):
        """Returns the user and system time of all server processes."""
        stats = [Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split() for process in self.processes]
        return sum(int(ticks) for stat in stats for ticks in stat[11:15]) / os.sysconf("SC_CLK_TCK")

    def process_values(self, file, field):
        """Returns a field of a file in /proc for each server process."""
        texts = [Path(f"/proc/{process.pid}/{file}").read_text() for process in self.processes]
        return [int(re.search(rf"(?m)^{field}:\s*(\d+)", text)[1]) for text in texts]

    def settle(self):
        """Flushes dirty pages, and waits until the servers use less than a third of a core."""
        self.run("sync --file-system .")
        deadline = time.monotonic() + SETTLE_SECONDS
        while time.monotonic() < deadline:
            before = self.cpu_seconds()
            time.sleep(0.05)
            if self.cpu_seconds() - before < 0.05 / 3:
                break


class Atoll(System):
    name, apis = "Atoll", ("s3", "records")
    # Small objects must exceed the block cache and the memtables, which the benchmark cannot empty.
    small_objects_min = 65_000

    def version(self):
        return self.run("atoll --version").split()[1]

    def start(self):
        http, s3 = self.ports, self.reserve_ports(self.nodes)
        config = ATOLL_CLUSTER + '[[region]]\nid = "r"\n'
        self.run("atoll certs init --cluster bench --dir certs")
        self.run("atoll key init --dir certs")
        for node, port in enumerate(http):
            config += f'[[region.node]]\nid = "n{node}"\nhttp = "127.0.0.1:{port}"\nquic = "127.0.0.1:{port}"\ns3 = "127.0.0.1:{s3[node]}"\n'
            self.run(f"atoll certs issue --region r --node n{node} --dir certs")
        (self.directory / "regions.toml").write_text(config)
        for node in range(self.nodes):
            self.spawn(f"atoll serve --config regions.toml --region r --node n{node} --data n{node} --certs certs")
        for port in http:
            self.retry(load.generate, load.http("GET", "/health/ready", {}), [port], requests=1)
        login = f"--endpoint http://127.0.0.1:{http[0]} --auth-key certs/auth.key"
        output = self.retry(self.run, f"atoll key create bench --role admin {login}")
        self.credentials = re.search(r"^key\s+(\S+)", output, re.MULTILINE)[1].split(".", 1)
        if self.api == "s3":
            self.ports = s3
            self.create_bucket()

    def request(self, operation, size):
        return (load.s3 if self.api == "s3" else load.atoll)(self.credentials, operation, size)


class Garage(System):
    name, apis = "Garage", ("s3",)
    fsync = "false"

    def start(self):
        key, secret = self.credentials
        # The default level logs every request.
        self.environment |= {"RUST_LOG": "warn", "GARAGE_CONFIG_FILE": "0.toml"}
        for node, rpc in enumerate(self.reserve_ports(self.nodes)):
            (self.directory / f"{node}.toml").write_text(f"""
                metadata_dir = "{self.directory}/meta{node}"
                data_dir = "{self.directory}/data{node}"
                metadata_fsync = {self.fsync}
                data_fsync = {self.fsync}
                replication_factor = {self.nodes}
                rpc_bind_addr = "127.0.0.1:{rpc}"
                rpc_public_addr = "127.0.0.1:{rpc}"
                rpc_secret = "{secret}"
                s3_api = {{ s3_region = "us-east-1", api_bind_addr = "127.0.0.1:{self.ports[node]}" }}
            """)
            self.spawn(f"garage -c {node}.toml server")
        for node in range(self.nodes):
            address = self.retry(self.run, f"garage -c {node}.toml node id --quiet")
            for other in range(node):
                self.retry(self.run, f"garage -c {other}.toml node connect {address}")
            self.retry(self.run, f"garage layout assign --zone z{node} --capacity 100G {address.partition('@')[0]}")
        self.run("garage layout apply --version 1")
        for line in (f"key import --yes {key} {secret}", "bucket create bench", f"bucket allow --read --write --key {key} bench"):
            self.retry(self.run, f"garage {line}")


class GarageFsync(Garage):
    name, fsync = "Garage-fsync", "true"

    @classmethod
    def supports(cls, workload):
        return super().supports(workload) and workload.operation == "put"


class Minio(System):
    name, apis = "MinIO", ("s3",)

    def start(self):
        self.environment |= dict(zip(("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"), self.credentials))
        # MINIO_CI_CD permits drives on the root file system.
        self.environment |= {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "MINIO_CI_CD": "on"}
        # In a container, MinIO rejects loopback peers. Linux routes 0.0.0.0 to loopback as well.
        host = "0.0.0.0" if any(map(os.path.exists, ("/.dockerenv", "/run/.containerenv"))) else "127.0.0.1"
        drives = " ".join(f"http://{host}:{port}{self.directory}/{port}" for port in self.ports)
        for port in self.ports:
            self.environment["_MINIO_SERVER_LOCAL"] = f"{host}:{port}"
            self.spawn(f"minio server --address 127.0.0.1:{port} {drives if self.nodes > 1 else 'data'}")
        for port in self.ports:
            self.retry(load.generate, load.http("GET", "/minio/health/cluster", {}), [port], requests=1)
        self.create_bucket()


class Seaweed(System):
    name, apis = "SeaweedFS", ("s3",)

    def prepare(self):
        """Launches and suspends the server, because a new master rejects writes for 15 seconds."""
        self.environment |= dict(zip(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), self.credentials))
        ports = {service: self.reserve_ports(2) for service in ("master", "volume", "filer", "s3")}
        for service, (_, grpc) in ports.items():
            self.callback(Path(f"/tmp/seaweedfs-{service}-grpc-{grpc}.sock").unlink, missing_ok=True)
        flags = " ".join(f"-{service}.port={http} -{service}.port.grpc={grpc}" for service, (http, grpc) in ports.items())
        self.master, self.ports = ports["master"], ports["s3"][:1]
        self.spawn(f"""weed server -ip=127.0.0.1 -dir=. -s3 {flags} -s3.port.iceberg=0 -master.peers=none
            -filer.localSocket=filer.sock -s3.localSocket=s3.sock -volume.max=100 -master.defaultReplication=00{self.nodes - 1}""")
        self.retry(load.generate, load.http("GET", "/dir/status", {}), self.master, requests=1)
        self.writable_at = time.monotonic() + 15
        self.processes[0].send_signal(signal.SIGSTOP)

    def start(self):
        self.processes[0].send_signal(signal.SIGCONT)
        master = "127.0.0.1:{}.{}".format(*self.master)
        for node in range(1, self.nodes):
            (self.directory / f"n{node}").mkdir()
            http, grpc = self.reserve_ports(2)
            self.spawn(f"weed volume -ip=127.0.0.1 -dir=n{node} -port={http} -port.grpc={grpc} -max=100 -master={master}")
        self.create_bucket()
        time.sleep(max(0, self.writable_at - time.monotonic()))
        self.retry(load.generate, load.http("GET", "/dir/assign?collection=bench", {}), self.master, requests=1)


class Valkey(System):
    name, apis = "Valkey", ("records",)
    node_counts = (1,)
    request = staticmethod(load.valkey)

    def start(self):
        # Rewrites would fork repeatedly while the new log doubles in size.
        (self.directory / "valkey.conf").write_text('appendonly yes\nappendfsync always\nsave ""\nauto-aof-rewrite-percentage 0\n')
        self.spawn(f"valkey-server valkey.conf --bind 127.0.0.1 --port {self.ports[0]}")


class Etcd(System):
    name, apis = "etcd", ("records",)
    request = staticmethod(load.etcd)

    def start(self):
        peers = [f"http://127.0.0.1:{port}" for port in self.reserve_ports(self.nodes)]
        cluster = ",".join(f"n{node}={peer}" for node, peer in enumerate(peers))
        for node, peer in enumerate(peers):
            client = f"http://127.0.0.1:{self.ports[node]}"
            self.spawn(f"""etcd --name n{node} --initial-cluster {cluster} --logger zap --log-level error --quota-backend-bytes {8 << 30}
                --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --listen-client-urls {client} --advertise-client-urls {client}""")


SYSTEMS = {system.name.lower(): system for system in (Atoll, Garage, GarageFsync, Minio, Seaweed, Valkey, Etcd)}
