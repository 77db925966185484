"""Sells tickets from bounded counters in three regions, with and without faults."""

import itertools
import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import httpx
from cluster import REGIONS, until
from harness import JOB_SECONDS, case, check, cli, cli_json, note, request, table

TICKETS = 1000


def sell(cluster, key, meanwhile):
    """Sells out a new counter, with 80% of the buyers in one region. Returns the outcome counts."""
    east, west, south = cluster.nodes
    cli(east, "bounded-counter", "create", "shop", key, TICKETS)
    outcomes, deadline = [], time.monotonic() + JOB_SECONDS / 2

    def buy(buyer, node):
        with httpx.Client(base_url=f"{node.url}/v1/data/shop/bounded_counters", timeout=30) as http:
            for order in itertools.count():
                outcome, headers = None, {"Idempotency-Key": f"{key}-{buyer}-{order}"}
                while outcome != "sold":
                    check(time.monotonic() < deadline, f"{node.name} did not sell out: {outcome}")
                    time.sleep(0.1)
                    try:
                        outcome = http.post(key, json={"add": -1}, headers=headers).json().get("code", "sold")
                    except httpx.TransportError:
                        outcome = "unreachable"
                    outcomes.append(outcome)
                    if outcome == "sold_out":
                        return

    with ThreadPoolExecutor(10) as pool:
        buyers = pool.map(buy, itertools.count(), [east, west, *[south] * 8])
        meanwhile(outcomes)
        list(buyers)
    cluster.converge()
    check(outcomes.count("sold") == TICKETS, f"wrong number of sales: {Counter(outcomes)}")
    for node in cluster.nodes:
        state = cli_json(node, "bounded-counter", "get", "shop", key, "--rights")
        check(state == {"value": 0, "floor": 0, "rights": {}}, f"{node.name} has {state}")
    return Counter(outcomes)


@case
def tickets(sandbox):
    links = "".join(table("link", between=pair, round_trip_ms=100) for pair in itertools.combinations(REGIONS, 2))
    backup = table("backup", name="main", target=sandbox.directory / "backup", region=REGIONS[0])
    cluster = sandbox.cluster("tickets", links + backup, regions=REGIONS, over_relay=True)
    east, west, south = cluster.nodes
    cli(east, "bounded-counter", "create", "shop", "credit", 5, "--floor", -7)
    sell(cluster, "calm", lambda _: None)
    metrics = "".join(request(node, "GET", "/metrics").read().decode() for node in cluster.nodes)
    local = sum(map(int, re.findall(r'atoll_bounded_decrements_total\{.*"local".*\} (\d+)', metrics)))
    note(f"{local} of {TICKETS} decrements were local")
    check(local >= 0.9 * TICKETS, "too many decrements waited for another region")

    def set_links(action):
        for peer in east, west:
            request(south, "POST", f"/v1/cluster/links/{peer.region}/{action}")

    def faults(outcomes):
        until("the sale has started", lambda: outcomes.count("sold") > 100)
        set_links("pause")
        until("the isolated region has spent its rights", lambda: "rights_unavailable" in outcomes)
        for node in east, south:
            node.kill()
            cluster.start_node(node)
            until(f"{node.name} is ready", node.is_ready)
        # Each restarted region starts a new incarnation, because a peer does not respond.
        time.sleep(4)
        set_links("resume")

    note(sell(cluster, "faults", faults))
    check("floor" in cli(east, "bounded-counter", "add", "shop", "faults", -1, fails=True), "the error is unclear")
    exported = cli(east, "export", "shop")
    cli(east, "load", sandbox.file("shop.jsonl", exported), "--namespace", "copy")
    check('"floor":-7' in exported and cli(east, "export", "copy") == exported, "the copy differs")
    cli(east, "backup", "restore", "--yes", "--namespace", "shop", "--into", "restored")
    check(cli(east, "bounded-counter", "add", "restored", "credit", -12).strip() == "-7", "the restore differs")
    return f"exactly {TICKETS} sold through a partition and two crashes; {local / TICKETS:.1%} local under skew"
