"""Runs and inspects the region of the capacity test."""

import collections
import contextlib
import http.client
import json
import re
import time
from pathlib import Path

from load import TIMEOUT_SECONDS, Failed
from report import progress
from systems import ATOLL_CLUSTER, System

PACK_INTERVAL_SECONDS = 15
# With the default scheme, three nodes would keep replicas and leave the pack catalog empty. The
# catalog is sharded at any size, so that a small `--scale` passes the same checks.
PACKING = 'erasure_coding = "2+1"\n', f"[storage]\npack_after_ms = 2000\npack_interval_ms = {PACK_INTERVAL_SECONDS * 1000}\nunsharded_catalog_rows = 0\n"
PROGRESS_SECONDS = 15
# The properties of an SST file are within this distance of its end.
SST_TAIL_BYTES = 16384


def column_family(path):
    """Returns the property `rocksdb.column.family.name` of an SST file, or None if it is incomplete."""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - SST_TAIL_BYTES))
        tail = file.read()
    # An entry consists of the lengths of the shared key prefix, the key suffix and the value,
    # followed by the suffix and the value.
    match = re.search(rb"(?s)column\.family\.id.{1,5}\x16\x04(.)name", tail)
    return match and tail[match.end() :][: match[1][0]].decode()


class Region(System):
    """A region without authentication, in which one client may use all resources."""

    def __init__(self, options, name, nodes, is_packing):
        super().__init__(options, None, nodes)
        self.name, self.s3_ports = name, self.reserve_ports(nodes)
        self.settings = PACKING if is_packing else ("", "")
        self.replicas = min(nodes, options.replicas)

    def configure(self, new_nodes):
        config = f'{ATOLL_CLUSTER}{self.settings[1]}[[region]]\nid = "r"\nreplication_factor = {self.replicas}\n{self.settings[0]}'
        for node, (port, s3) in enumerate(zip(self.ports, self.s3_ports)):
            config += f'[[region.node]]\nid = "n{node}"\nhttp = "127.0.0.1:{port}"\nquic = "127.0.0.1:{port}"\ns3 = "127.0.0.1:{s3}"\n'
        (self.directory / "regions.toml").write_text(config)
        for node in new_nodes:
            self.run(f"atoll certs issue --region r --node n{node} --dir certs")

    def serve(self, nodes):
        for node in nodes:
            self.spawn(f"atoll serve --config regions.toml --region r --node n{node} --data n{node} --certs certs")

    def start(self):
        self.run("atoll certs init --cluster bench --dir certs")
        self.configure(range(self.nodes))
        self.restart()

    def layout(self):
        """Returns the arguments for `resume`."""
        return {"directory": str(self.directory), "ports": self.ports, "s3_ports": self.s3_ports}

    def resume(self, directory, ports, s3_ports):
        """Starts the nodes of an interrupted run. Nodes that have yet to join do not become ready."""
        self.directory.rmdir()
        self.directory, self.ports, self.s3_ports, self.nodes = Path(directory), ports, s3_ports, len(ports)
        self.environment |= {"HOME": directory, "TMPDIR": directory}
        self.configure([])
        self.serve(range(self.nodes))
        self.wait("startup", self.fetch, ports[0], "/health/ready")
        self.wait("startup", self.elections)

    def restart(self):
        """Kills all nodes and starts them again. Returns the seconds until all are ready."""
        for process in self.processes:
            process.kill()
        while self.processes:
            self.processes.pop().wait()
        self.serve(range(self.nodes))
        return self.wait("startup", self.check_ready, pause=0.05)

    def extend(self, nodes):
        """Configures and starts further nodes, up to a total of `nodes`."""
        old, new = range(self.nodes), range(self.nodes, nodes)
        self.nodes = nodes
        self.ports += self.reserve_ports(len(new))
        self.s3_ports += self.reserve_ports(len(new))
        self.configure(new)
        for node in old:
            self.wait("the reload", self.run, f"atoll config reload --endpoint http://127.0.0.1:{self.ports[node]}")
        self.serve(new)

    def join(self, new):
        for node in new:
            self.wait(f"adding n{node}", self.run, f"atoll node add n{node} --no-wait --endpoint http://127.0.0.1:{self.ports[0]}")
        self.wait("moving partitions", self.check_settled)
        self.wait("startup", self.check_ready)

    def wait(self, activity, check, *arguments, pause=1):
        """Repeats `check` until it raises no error, and returns the elapsed seconds."""
        started = reported = time.monotonic()
        while True:
            try:
                check(*arguments)
                return time.monotonic() - started
            except Failed as error:
                if any(process.poll() is not None for process in self.processes):
                    raise ChildProcessError(f"a node exited during {activity}: see {self.options.output / self.name}.log") from error
                if time.monotonic() - started > self.options.wait_seconds:
                    raise Failed(f"{activity} took more than {self.options.wait_seconds:g} s: {error}") from error
                if time.monotonic() - reported > PROGRESS_SECONDS:
                    reported = time.monotonic()
                    progress(f"{activity}: {error}")
            time.sleep(pause)

    def fetch(self, port, path, method="GET"):
        try:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
                connection.request(method, path)
                response = connection.getresponse()
                body = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Failed(f"{method} {path}: {error!r}") from error
        if response.status >= 300:
            raise Failed(f"{method} {path}: {response.status} {body[:400]}")
        return body

    def status(self, subject):
        return json.loads(self.fetch(self.ports[0], f"/v1/cluster/{subject}"))

    def metric(self, name):
        """Returns the sum of a metric's series on each node."""
        pages = [self.fetch(port, "/metrics").decode() for port in self.ports]
        series = [re.findall(rf"\natoll_{name}{{.*}} (\S+)", page) for page in pages]
        if not all(series):
            raise Failed(f"a node does not export atoll_{name}")
        return [sum(map(float, values)) for values in series]

    def elections(self):
        return sum(self.metric("elections_won_total")) if self.nodes > 1 else 0

    def catalog_commits(self):
        """Returns the number and the total seconds of the pack catalog's commits."""
        return [sum(self.metric(f"pack_catalog_commit_seconds_{part}")) for part in ("count", "sum")]

    def written_bytes(self):
        return sum(self.process_values("io", "write_bytes"))

    def check_ready(self):
        for port in self.ports:
            self.fetch(port, "/health/ready")
        if any(self.metric("partitions_leaderless")):
            raise Failed("some partitions have no leader")

    def check_settled(self):
        status = self.status("nodes")
        if status["settled"] < status["partitions"] or not all(node["votes"] for node in status["nodes"]):
            raise Failed(f"{status['settled']} of {status['partitions']} partitions are settled")

    def check_packed(self):
        if replicas := sum(self.metric("chunks_stored")):
            raise Failed(f"{replicas:,.0f} replicas remain")

    def check_rebalanced(self):
        storage, shards = self.status("storage"), self.shard_counts()
        if storage["queued_stripes"] or storage["degraded_stripes"] or not all(shards):
            raise Failed(f"{storage['queued_stripes']} stripes are queued and {storage['degraded_stripes']} degraded; shards per node: {shards}")
        # The status is updated only at the end of a scan.
        time.sleep(2 * PACK_INTERVAL_SECONDS)
        if self.shard_counts() != shards:
            raise Failed(f"shards are still moving; shards per node: {shards}")

    def check_durable(self):
        report = self.status("durability")["durability"]
        if report["state"] != "complete" or any(data["rebuilding"] for data in report["data"]):
            raise Failed(", ".join(f"{data['kind']} {data['state']} with {data['rebuilding']} rebuilding" for data in report["data"]))

    def shards(self, node):
        return list(self.directory.glob(f"n{node}/shards/*/*"))

    def shard_counts(self):
        return [len(self.shards(node)) for node in range(self.nodes)]

    def family_bytes(self):
        """Returns the size of each column family's SST files, summed over all nodes."""
        while True:
            sizes = collections.Counter()
            # A compaction can replace files during the count.
            with contextlib.suppress(FileNotFoundError):
                for path in self.directory.glob("n*/db/*.sst"):
                    sizes[column_family(path)] += path.stat().st_size
                del sizes[None]
                return sizes
