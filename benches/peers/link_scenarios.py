"""The transfers that `scripts/bench/links` measures. Each scenario yields its findings."""

import functools
import itertools
import json
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import linear_regression, median
from typing import NamedTuple

from load import Failed
from wan import HTTP_PORT, S3_PORT, until

MIB = 1 << 20
RECORD_BYTES = 256 * 1024
# Larger than any compression window.
POOL_BYTES = 64 * MIB
UPLOADERS = 4
SAMPLE_SECONDS = 0.5
# Duration of the unmeasured start of a transfer, as a share of the measurement.
WARM_UP_SHARE = 0.4
# The default of a new cluster.
PARTITIONS = 64

LINK_SHARE_MIN = 0.7
QUORUM_ROUND_TRIPS_MAX = 2.5
TCP_SHARE_MIN = 0.2
CAP_ERROR_MAX = 0.1

NUMBERS = itertools.count()


class Finding(NamedTuple):
    text: str
    is_met: bool = True


@functools.cache
def random_pool():
    return memoryview(os.urandom(POOL_BYTES) * 2)


def payload(size):
    """Returns incompressible bytes. Every call has another offset, which prevents deduplication."""
    offset = next(NUMBERS) * (size + 1) % POOL_BYTES
    return random_pool()[offset : offset + size]


class Transfer:
    """Generates load on a deployment, and measures the data that reaches its target."""

    def __init__(self, deployment, **topology):
        deployment.start(**topology)
        self.deployment, self.link, self.options = deployment, deployment.link, deployment.options
        self.source, self.target = deployment.source, deployment.target
        self.warm_up = self.options.seconds * WARM_UP_SHARE
        # Enough data to fill the link until the measurement ends.
        self.total_mib = self.link.bytes_in(self.warm_up + self.options.seconds) // MIB + 1
        self.object_size = self.options.object_kib * 1024
        self.arrived = self.streamed = 0

    def put_object(self):
        path = f"/bench/{next(NUMBERS)}"
        self.source.request(S3_PORT, "PUT", path, payload(self.object_size))
        return path

    def put_record(self, prefix=""):
        self.source.request(HTTP_PORT, "PUT", f"/v1/data/records/registers/{prefix}{next(NUMBERS)}", payload(RECORD_BYTES), {"Atoll-Timeout-Ms": 30000})

    def record_bytes(self):
        return json.loads(self.target.request(HTTP_PORT, "GET", "/v1/data/records"))["used_bytes"]

    def preload(self, put, size):
        with ThreadPoolExecutor(UPLOADERS) as pool:
            list(pool.map(lambda _: put(), range(self.total_mib * MIB // size + 1)))

    def keep_uploading(self):
        """Maintains a constant backlog, so that uploads use no more CPU time than necessary."""
        backlog = max(self.options.backlog_mib * MIB, self.link.bytes_in(self.warm_up))
        offsets = itertools.count(0, self.object_size)

        def upload():
            offset = next(offsets)
            while offset > self.arrived + backlog:
                if self.deployment.stopped.wait(0.1):
                    return
            self.put_object()

        for _ in range(UPLOADERS):
            self.deployment.repeat(upload)

    def put_large_object(self):
        def pieces():
            for _ in range(self.total_mib):
                yield payload(MIB)
                self.streamed += MIB

        self.source.request(S3_PORT, "PUT", "/bench/large", pieces(), {"Content-Length": self.total_mib * MIB})

    def start_download(self):
        def download():
            with self.target.open(S3_PORT, "GET", "/bench/large") as response:
                while piece := response.read(MIB // 4):
                    self.streamed += len(piece)
            if self.streamed != self.total_mib * MIB:
                raise Failed(f"the download ended after {self.streamed} bytes")

        self.streamed = 0
        until("the object is visible", lambda: self.target.request(S3_PORT, "HEAD", "/bench/large") == b"")
        self.deployment.background(download)

    def sample(self, progress, seconds, end):
        samples, deadline = [], time.monotonic() + seconds
        while time.monotonic() < deadline and self.arrived < end:
            time.sleep(SAMPLE_SECONDS)
            if self.deployment.errors:
                raise self.deployment.errors[0]
            self.arrived = progress()
            samples.append((time.monotonic(), self.arrived, self.target.wire_bytes(), self.streamed, self.deployment.has_heartbeats()))
        return samples

    def measure(self, progress, share_min=LINK_SHARE_MIN, probes=(), is_finite=True):
        """Measures the growth of `progress`, a byte count, while each of `probes` runs repeatedly."""
        deployment, end = self.deployment, self.total_mib * MIB if is_finite else float("inf")
        idle_bytes = self.target.wire_bytes()
        until("the transfer starts", lambda: deployment.errors or progress() or self.target.wire_bytes() > idle_bytes + MIB)
        self.sample(progress, self.warm_up, end)
        for probe in probes:
            deployment.repeat(probe, pause=0.1)
        started, before = time.monotonic(), deployment.cpu_seconds()
        samples = self.sample(progress, self.options.seconds, end)
        cpu = [f"{name} {(used - before[name]) / (time.monotonic() - started):.0%}" for name, used in deployment.cpu_seconds().items()]
        if len(samples) < 4:
            raise Failed("the transfer ended too early to be measured: increase --seconds")
        times, *counters, heartbeats = zip(*samples)
        # Concurrent chunks complete in bursts, so a fitted slope is steadier than a difference.
        deployment.mbit, self.wire_mbit, self.streamed_mbit = (linear_regression(times, counts).slope / 125e3 for counts in counters)
        share = deployment.mbit / self.link.mbit
        yield Finding(f"{deployment.mbit:.1f} Mbit/s ({share:.0%}), {self.wire_mbit:.1f} on the wire", share >= share_min)
        yield Finding("CPU: " + ", ".join(cpu))
        if not all(heartbeats):
            yield Finding(f"a peer was down or suspected in {heartbeats.count(False)} of {len(heartbeats)} samples", False)

    def measure_objects(self, **options):
        self.keep_uploading()
        return self.measure(self.deployment.object_bytes, is_finite=False, **options)

    def measure_records(self, prefix, **options):
        with self.deployment.source_paused():
            self.preload(partial(self.put_record, prefix), RECORD_BYTES)
        return self.measure(self.record_bytes, **options)


def timed(durations, site, *request):
    started = time.monotonic()
    site.request(*request)
    durations.append((time.monotonic() - started) * 1000)


def latency(name, durations, limit_ms):
    if not durations:
        return Finding(f"no {name} completed", False)
    text = f"{name}: median {median(durations):.0f} ms (limit {limit_ms:.0f}), slowest of {len(durations)} {max(durations):.0f} ms"
    return Finding(text, median(durations) <= limit_ms)


def objects(deployment, **topology):
    yield from Transfer(deployment, **topology).measure_objects()


def records(deployment, prefix="", **topology):
    yield from Transfer(deployment, **topology).measure_records(prefix)


def resync_records(deployment):
    transfer = Transfer(deployment)
    with deployment.target_replaced():
        transfer.preload(transfer.put_record, RECORD_BYTES)
    yield from transfer.measure(lambda: sum(*deployment.target.metrics("resync_bytes_total")))


def resync_objects(deployment):
    transfer = Transfer(deployment)
    with deployment.target_replaced():
        transfer.preload(transfer.put_object, transfer.object_size)
    yield from transfer.measure(deployment.object_bytes)


def read(deployment, **topology):
    transfer = Transfer(deployment, **topology)
    with deployment.source_paused():
        transfer.put_large_object()
    transfer.start_download()
    started = time.monotonic()
    yield from transfer.measure(lambda: transfer.streamed)
    mean_mbit = transfer.streamed / 125e3 / (time.monotonic() - started)
    yield Finding(f"{mean_mbit:.1f} Mbit/s including the warm-up")


def proxy_put(deployment):
    transfer = Transfer(deployment, placement="target")
    deployment.background(transfer.put_large_object)
    yield from transfer.measure(lambda: transfer.streamed)


def quorum(deployment, measure=Transfer.measure_objects, backlog_share=0, prefix="", **topology):
    """Measures `global_quorum` writes to keys that start with `prefix`.

    `backlog_share` is the part of the backlog in each write's partition, which must arrive first (decision 0110).
    """
    transfer, puts, additions = Transfer(deployment, **topology), [], []
    headers = {"Atoll-Consistency": "global_quorum", "Atoll-Timeout-Ms": 30000, "Content-Type": "application/json"}

    def write(durations, method, kind):
        timed(durations, deployment.source, HTTP_PORT, method, f"/v1/data/small/{kind}/{prefix}{next(NUMBERS)}", b'{"add": 1}', headers)

    probes = [partial(write, puts, "PUT", "registers"), partial(write, additions, "POST", "counters")]
    yield from measure(transfer, probes=probes)
    # The probes share the express lane, so their waits add up.
    backlog_ms = len(probes) * backlog_share * transfer.options.seconds * 1000 / LINK_SHARE_MIN
    for name, durations in ("put", puts), ("increment", additions):
        yield latency(name, durations, QUORUM_ROUND_TRIPS_MAX * deployment.link.rtt_ms + backlog_ms)


def overtake(deployment):
    transfer, durations, link = Transfer(deployment), [], deployment.link
    probes = [lambda: timed(durations, deployment.target, S3_PORT, "GET", transfer.put_object())]
    yield from transfer.measure_objects(probes=probes, share_min=0)
    # Allows for the lookup, retransmissions and half of the link. The backlog takes much longer.
    yield latency("read of the newest object", durations, 8 * link.rtt_ms + 2000 * transfer.object_size / link.bytes_in(1))


def tcp(deployment, congestion_control):
    transfer, buffer = Transfer(deployment), bytearray(MIB)
    for site in deployment.sites:
        # The default buffers would limit the flow on a long, fast link.
        with site.entered():
            for name in "tcp_rmem", "tcp_wmem":
                with open(f"/proc/sys/net/ipv4/{name}", "w") as setting:
                    setting.write(f"4096 131072 {32 * MIB}")
    listener, sender = (deployment.enter_context(site.socket()) for site in (deployment.target, deployment.source))
    listener.bind((deployment.target.address, 0))
    listener.listen()
    sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, congestion_control)
    sender.connect(listener.getsockname())
    receiver = deployment.enter_context(listener.accept()[0])
    for end in sender, receiver:
        deployment.callback(end.shutdown, socket.SHUT_RDWR)

    def receive():
        transfer.streamed += receiver.recv_into(buffer, MIB // 4, socket.MSG_WAITALL)

    deployment.repeat(receive)
    deployment.repeat(lambda: sender.sendall(payload(MIB)))
    yield from transfer.measure_objects(share_min=0)
    share = transfer.streamed_mbit / deployment.link.mbit
    # Random loss limits TCP even without competition.
    yield Finding(f"TCP keeps {share:.0%}", share >= TCP_SHARE_MIN or deployment.link.loss_percent > 0)


def measure_capped(transfer, **options):
    mbit = round(transfer.link.mbit / 3)
    transfer.deployment.run(transfer.source, f"atoll link cap target {mbit}")
    yield from transfer.measure_objects(share_min=LINK_SHARE_MIN / 3, **options)
    # The cap includes the packets that the link drops.
    error = transfer.wire_mbit / (1 - transfer.link.loss_percent / 100) / mbit - 1
    yield Finding(f"{error:+.1%} from the cap of {mbit} Mbit/s", abs(error) <= CAP_ERROR_MAX)


# The URL-encoded hash tag {one}, which keeps all records in one partition.
ONE_PARTITION = "%7Bone%7D"
# A hash tag in a different partition. One in 64 untagged keys would wait for the whole backlog.
OTHER_PARTITION = "%7Btwo%7D"
SCENARIOS = {
    "objects": objects,
    "read": read,
    "records": records,
    "records-one-partition": partial(records, prefix=ONE_PARTITION),
    "resync-objects": resync_objects,
    "resync-records": resync_records,
    "hub-objects": partial(objects, has_hub=True),
    "hub-read": partial(read, has_hub=True),
    "hub-records": partial(records, has_hub=True),
    "placement": partial(objects, placement="source target"),
    "proxy-get": partial(read, placement="source"),
    "proxy-put": proxy_put,
    "quorum": quorum,
    "quorum-records": partial(quorum, measure=partial(Transfer.measure_records, prefix=""), backlog_share=1 / PARTITIONS),
    "quorum-one-partition": partial(quorum, measure=partial(Transfer.measure_records, prefix=ONE_PARTITION), prefix=OTHER_PARTITION),
    "hub-quorum": partial(quorum, has_hub=True),
    "hub-quorum-records": partial(quorum, measure=partial(Transfer.measure_records, prefix=""), backlog_share=1 / PARTITIONS, has_hub=True),
    "overtake": overtake,
    "tcp-reno": partial(tcp, congestion_control=b"reno"),
    "tcp-cubic": partial(tcp, congestion_control=b"cubic"),
    "tcp-bbr": partial(tcp, congestion_control=b"bbr"),
    "cap": partial(quorum, measure=measure_capped),
}
