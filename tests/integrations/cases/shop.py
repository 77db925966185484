"""Starts the example shop with its documented command, and uses it through regional failures."""

import random
import time
from functools import partial
from pathlib import Path

import httpx
from cluster import FIRST_PORT, LAST_PORT, REGIONS, Cluster, free_ports, until
from harness import JOB_SECONDS, case, check

SESSION_SECONDS = 10


def open_shop(sandbox, cluster, *options):
    """Starts the shop, which starts the cluster unless it is running. Returns a client with cookies."""
    (port,) = free_ports(1, cluster.nodes[-1].port + 2)
    arguments = ["--atoll", cluster.atoll, "--config", cluster.config, "--data", sandbox.directory / "data"]
    process = sandbox.spawn(Path("examples/shop/run"), "--port", port, *arguments, *options)
    # The shop stops its cluster on SIGTERM.
    sandbox.callback(process.wait, 60)
    sandbox.callback(process.terminate)
    web = sandbox.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60))

    def is_open():
        check(process.poll() is None, "the shop exited")
        return f"The shop is open at http://127.0.0.1:{port}" in (sandbox.directory / "run.log").read_text()

    until("the shop is open", is_open, JOB_SECONDS)
    return web


def view(web, region):
    return web.get(f"/{region}/view").raise_for_status().json()


@case
def shop(sandbox):
    cluster = Cluster(
        sandbox.options.atoll, 1, sandbox.directory, REGIONS, random.randrange(FIRST_PORT, LAST_PORT - 1000)
    )
    cluster.write_config()
    web = open_shop(sandbox, cluster)

    def post(path):
        web.post(path).raise_for_status()

    def shows(region, orders, cart):
        page = view(web, region)
        stock = page["products"].get("coconut", {}).get("stock")
        sold = dict(page["best_sellers"]).get("coconut")
        return (len(page["orders"]), sold, stock, len(page["cart"])) == (orders, orders, 20 - orders, cart)

    def has_image(region):
        return web.get(f"/{region}/images/coconut").text.startswith("<svg")

    east, west, south = REGIONS
    check("Island Goods" in web.get("/").text, "the page is missing")
    check(web.post(f"/{east}/add/coconut").status_code == 401, "a visitor has a cart")
    post(f"/{east}/sign-in/ann")
    cluster.converge()
    rights = "/v1/data/island-shop/bounded_counters/%7Bshop%7D:stock:coconut/rights"
    until("each region has a share of the stock", lambda: len(cluster.nodes[-1].get(rights)["rights"]) == 3)
    share = cluster.nodes[-1].get(rights)["rights"][south]
    post(f"/{south}/links/pause")
    for region, orders in {east: 20 - share, south: share}.items():
        for number in range(orders):
            post(f"/{region}/add/coconut")
            for _ in range(2):
                post(f"/{region}/checkout/{region}-{number}")
        post(f"/{region}/add/coconut")
        check("unreachable" in web.post(f"/{region}/checkout/extra").text, f"{region} oversold")
        check(shows(region, orders, 1) and has_image(region), f"{region} is wrong during the partition")
    until(f"{west} has only the orders of {east}", partial(shows, west, 20 - share, 1))
    post(f"/{south}/links/resume")
    for region in REGIONS:
        until(f"{region} has all orders", partial(shows, region, 20, 2))
    check("not enough" in web.post(f"/{west}/checkout/extra").text, "the stock is not sold out")
    post(f"/{west}/sign-in/bob")
    for path in "add/parasol", "add/sailboat", "add/sailboat", "checkout/first":
        post(f"/{west}/{path}")
    ranking = [["coconut", 20], ["sailboat", 2], ["parasol", 1]]
    until(f"{south} ranks the best sellers", lambda: view(web, south)["best_sellers"] == ranking)
    return "20 orders from both sides of a partition merged, with exact stock and best sellers"


@case
def shop_sessions(sandbox):
    cluster = sandbox.cluster("shop", regions=REGIONS)
    web = open_shop(sandbox, cluster, "--session-seconds", SESSION_SECONDS)
    east, west, south = REGIONS
    cluster.converge()

    def post(path):
        web.post(path).raise_for_status()

    def keep_active(region):
        """Uses the session for longer than its lifetime."""
        deadline = time.monotonic() + 1.5 * SESSION_SECONDS
        while time.monotonic() < deadline:
            check(view(web, region)["shopper"] == "ann", f"the session has ended in {region}")
            time.sleep(1)

    # The session expires on one side of a partition while the other side extends it.
    post(f"/{east}/sign-in/ann")
    cluster.converge()
    post(f"/{south}/links/pause")
    keep_active(south)
    check(view(web, east)["shopper"] is None, f"the session has not expired in {east}")
    post(f"/{south}/links/resume")
    until(f"{east} has the extension", lambda: view(web, south)["shopper"] and view(web, east)["shopper"])

    # A sign-out wins over a later extension.
    post(f"/{south}/links/pause")
    cookies = dict(web.cookies)
    post(f"/{east}/sign-out")
    web.cookies = cookies
    keep_active(south)
    post(f"/{south}/links/resume")
    cluster.converge()
    check(not any(view(web, region)["shopper"] for region in REGIONS), "an extension undid the sign-out")

    web.cookies.clear()
    post(f"/{east}/sign-in/ann")
    cluster.nodes[0].kill()
    for region in west, south:
        check(view(web, region)["shopper"] == "ann", f"the session was lost in {region}")
    for path in "add/parasol", "checkout/first":
        post(f"/{west}/{path}")
    keep_active(south)
    time.sleep(SESSION_SECONDS + 1)
    check(view(web, west)["shopper"] is None, "an idle session did not expire")
    return "sessions slide across a partition and survive SIGKILL of their region, and a sign-out is final"
