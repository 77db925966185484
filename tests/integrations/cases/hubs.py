"""Runs twelve regions behind three hubs, and kills a hub during writes."""

import json
import random
import select
import socket
import time
import uuid

from cluster import until
from harness import MIB, case, check, cli, note, request

HUBS = ["us", "eu", "ap"]
UPLINKS = {f"{hub}-{side}": [hub, HUBS[index - 2]] for index, hub in enumerate(HUBS) for side in ("east", "north", "west")}
COUNTER = "/v1/data/shop/counters/orders"
QUORUM = {"Atoll-Consistency": "global_quorum"}
BUCKET = "photos"


def start(sandbox):
    """Returns the cluster, and a socket that receives all packets between non-neighbors."""
    trap = sandbox.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    trap.bind(("127.0.0.1", 0))

    def prepare(cluster):
        cluster.hubs = UPLINKS
        for spoke, hubs in UPLINKS.items():
            for other in set(cluster.regions) - {spoke, *hubs}:
                cluster.peers[spoke] += ["--peer", f"{other}=127.0.0.1:{trap.getsockname()[1]}"]
                if other in HUBS:
                    cluster.peers[other] += ["--peer", f"{spoke}=127.0.0.1:{trap.getsockname()[1]}"]

    return sandbox.cluster("hubs", regions=[*HUBS, *UPLINKS], partitions=4, prepare=prepare), trap


def call(node, method, path, body=None, headers=None):
    """Retries a request, and returns its JSON body and session header."""
    with until(f"{method} {path} succeeds", lambda: request(node, method, path, body, headers)) as response:
        return json.loads(response.read() or "null"), {"Atoll-Session": response.headers["Atoll-Session"]}


def increment(node):
    return call(node, "POST", COUNTER, {"add": 1}, {"Idempotency-Key": uuid.uuid4().hex})


def check_guarantees(writer, reader, label):
    note(f"checking sessions, quorums and objects {label}")
    for key, level in [("session", {}), ("quorum", QUORUM)]:
        path = f"/v1/data/shop/registers/{key}"
        _, session = call(writer, "PUT", path, label, level)
        check(call(reader, "GET", path, headers=level or session)[0] == label, f"stale {key} read {label}")
    body = random.randbytes(2 * MIB)
    writer.s3.put_object(Bucket=BUCKET, Key=label, Body=body)
    found = reader.s3.get_object(Bucket=BUCKET, Key=label)
    check(found["Body"].read() == body, f"the object differs {label}")


@case
def hubs(sandbox):
    cluster, trap = start(sandbox)
    hub, *survivors = cluster.nodes
    (writer,), (reader,) = cluster.nodes_of("us-east"), cluster.nodes_of("ap-west")
    cluster.create_bucket(BUCKET)
    check_guarantees(writer, reader, "with all hubs")
    until("status shows the route", lambda: "ap-west via us" in cli(writer, "status"))

    for node in [*cluster.nodes, writer]:
        increment(node)
    hub.kill()
    killed_at = time.monotonic()
    for node in survivors:
        increment(node)
    call(writer, "POST", f"{COUNTER}-probe", {"add": 1})
    until("replication resumes", lambda: reader.get(f"{COUNTER}-probe")["value"])
    delay = time.monotonic() - killed_at
    check_guarantees(writer, reader, "without a hub")

    cluster.start_node(hub)
    until("the hub is connected", hub.is_connected)
    cluster.converge()
    for node in cluster.nodes:
        value = node.get(COUNTER)["value"]
        check(value == 2 * len(cluster.nodes), f"{node.name} counted {value} increments")
    check(not select.select([trap], [], [], 0)[0], "a node dialed a region that is not its neighbor")
    cluster.stop_and_verify()
    return f"12 regions converged through 3 hubs; killing a hub delayed replication by {delay:.1f} s"
