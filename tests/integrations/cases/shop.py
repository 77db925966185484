"""Starts the example shop with its documented command, and places orders during a partition."""

import random
from functools import partial
from pathlib import Path

import httpx
from cluster import FIRST_PORT, LAST_PORT, REGIONS, Cluster, free_ports, until
from harness import JOB_SECONDS, case, check


@case
def shop(sandbox):
    cluster = Cluster(
        sandbox.options.atoll, 1, sandbox.directory, REGIONS, random.randrange(FIRST_PORT, LAST_PORT - 1000)
    )
    cluster.write_config()
    (port,) = free_ports(1, cluster.nodes[-1].port + 2)
    arguments = ["--atoll", cluster.atoll, "--config", cluster.config, "--data", sandbox.directory / "data"]
    process = sandbox.spawn(Path("examples/shop/run"), "--port", port, *arguments)
    # The shop stops its cluster on SIGTERM.
    sandbox.callback(process.wait, 60)
    sandbox.callback(process.terminate)
    web = sandbox.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60))

    def is_open():
        check(process.poll() is None, "the shop exited")
        return "The shop is open" in (sandbox.directory / "run.log").read_text()

    def post(path):
        web.post(path).raise_for_status()

    def shows(region, orders, cart):
        view = web.get(f"/{region}/shoppers/ann").raise_for_status().json()
        stock = view["products"].get("coconut", {}).get("stock")
        return (len(view["orders"]), stock, len(view["cart"])) == (orders, 20 - orders, cart)

    def has_image(region):
        return web.get(f"/{region}/images/coconut").text.startswith("<svg")

    until("the shop is open", is_open, JOB_SECONDS)
    check("Island Goods" in web.get("/").text, "the page is missing")
    cluster.converge()
    east, west, south = REGIONS
    rights = "/v1/data/island-shop/bounded_counters/%7Bshop%7D:stock:coconut/rights"
    until("each region has a share of the stock", lambda: len(cluster.nodes[-1].get(rights)["rights"]) == 3)
    share = cluster.nodes[-1].get(rights)["rights"][south]
    post(f"/{south}/links/pause")
    for region, orders in {east: 20 - share, south: share}.items():
        for number in range(orders):
            post(f"/{region}/shoppers/ann/add/coconut")
            for _ in range(2):
                post(f"/{region}/shoppers/ann/checkout/{region}-{number}")
        post(f"/{region}/shoppers/ann/add/coconut")
        check("unreachable" in web.post(f"/{region}/shoppers/ann/checkout/extra").text, f"{region} oversold")
        check(shows(region, orders, 1) and has_image(region), f"{region} is wrong during the partition")
    until(f"{west} has only the orders of {east}", partial(shows, west, 20 - share, 1))
    post(f"/{south}/links/resume")
    for region in REGIONS:
        until(f"{region} has all orders", partial(shows, region, 20, 2))
    check("not enough" in web.post(f"/{west}/shoppers/ann/checkout/extra").text, "the stock is not sold out")
    return "20 orders from both sides of a partition merged, with exact stock"
