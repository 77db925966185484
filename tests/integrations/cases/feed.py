"""Builds a replica of a namespace from its change feed during failures."""

import json
import random
import secrets
import time
from functools import partial

from cluster import REGIONS, TIMEOUT_SECONDS, Failed, until
from harness import case, check, check_equal, note, request
from workload import Load, read_records, write_batch


class Consumer:
    """Applies a feed to `replica`. Takes one snapshot, and then only resumes from its cursor."""

    def __init__(self, namespace="shop"):
        self.namespace = namespace
        self.replica, self.cursor, self.events, self.conflicts = {}, None, 0, 0

    def read(self, node, count=None):
        """Applies `count` events and disconnects between checkpoints. By default, catches up."""
        goal = count and self.events + count
        path = f"/v1/data/{self.namespace}/changes?from=snapshot&heartbeat_ms=1000&follow={'true' if count else 'false'}"
        deadline = time.monotonic() + TIMEOUT_SECONDS

        def stream():
            event = {}
            with request(node, "GET", path, headers={"Last-Event-ID": self.cursor} if self.cursor else {}) as response:
                for event in map(json.loads, response):
                    self.apply(event)
                    if self.events == goal:
                        return True
                    check(time.monotonic() < deadline, f"the feed of {node.name} timed out after {self.events} events")
            return not count and event.get("event") == "checkpoint"

        until(f"{node.name} serves the feed", stream)

    def apply(self, event):
        if event["event"] == "error":
            raise (OSError if event["status"] in (429, 503, 504) else Failed)(f"the feed failed: {event}")
        if event["event"] == "checkpoint":
            self.cursor = event["cursor"]
            return
        row = (event["type"], event["key"], event.get("member") or event.get("field") or "")
        if event["op"] == "put":
            self.replica[row] = event.get("value", True)
        else:
            self.replica.pop(row, None)
        self.events += 1
        self.conflicts += bool(event.get("conflict"))


@case
def feed(sandbox):
    cluster = sandbox.cluster("production", regions=REGIONS, nodes=3, over_relay=True)
    consumer, (east, west, south) = Consumer(), REGIONS

    def write(node, number):
        # Shared keys conflict. Unique keys expose lost events that an overwrite would hide.
        tag = f"shared-{number // 20}-{random.randrange(3)}" if number % 2 else secrets.token_hex(6)
        write_batch(node, "shop", tag, random.randint(1, 5))

    def writing(nodes):
        return Load([partial(write, node) for node in nodes])

    def follow(node):
        consumer.read(node)
        consumer.read(node, 300)

    def set_links(action, region):
        note(f"{action} the links of {region}")
        for other in set(REGIONS) - {region}:
            cluster.run("wan", action, region, other, "--control", cluster.control)

    def restart(nodes):
        for node in nodes:
            cluster.start_node(node)
        for node in cluster.nodes:
            until(f"{node.name} is ready and connected", node.is_connected)

    def leader_and_follower(region):
        nodes = cluster.nodes_of(region)
        leader = until(f"{region} has a leader", lambda: nodes[0].get("/v1/cluster/nodes")["groups"][0]["leader"])
        return sorted(nodes, key=lambda node: node.name != leader)[:2]

    nodes = cluster.nodes[::3]
    with writing(nodes) as load:
        load.advance(10)
        follow(nodes[0])
        set_links("cut", south)
        follow(nodes[0])
        set_links("heal", south)
        follow(nodes[0])

    note("killing a leader in every region while the feed is open")
    leaders, nodes = zip(*map(leader_and_follower, REGIONS))
    with writing(nodes) as load:
        follow(leaders[0])
        with Load([lambda _: follow(nodes[0])]) as reading:
            reading.advance(1)
            for leader in leaders:
                leader.kill()
            load.advance(10)
            restart(leaders)

    # The cursor includes writes that the next region has not received, and the reverse.
    with writing(nodes[1:]):
        with writing(nodes[:1]):
            set_links("cut", east)
            follow(nodes[0])
        note(f"killing {east} and failing over to {west}")
        for node in cluster.nodes_of(east):
            node.kill()
        follow(nodes[1])
        set_links("heal", east)
        restart(cluster.nodes_of(east))
        follow(nodes[1])

    cluster.converge()
    consumer.read(nodes[1])
    for node in nodes:
        check_equal(f"replica compared with {node.name}", consumer.replica, read_records(node, "shop"))
    check(consumer.conflicts, "the feed reported no conflicts")
    return f"the replica equals the store after {consumer.events} events with {consumer.conflicts} conflicts"
