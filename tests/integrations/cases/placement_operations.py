"""Corrupts, repairs and recovers the engine of a placement in a three-node region."""

import json
import shutil
import urllib.request

from cluster import Failed, until
from harness import case, check, cli, cli_json, note, request

PLACED = "/v1/data/people/registers/k"


def put(node, path, value):
    until(f"{node.name} writes {path}", lambda: request(node, "PUT", path, value))


def wait_for_value(node, value):
    until(f"{node.name} returns {value}", lambda: json.load(request(node, "GET", PLACED)) == value)


def metric(node, name):
    """Returns the placement's sample, after checking that the page has no duplicates."""
    with urllib.request.urlopen(node.url + "/metrics", timeout=30) as response:
        lines = [line.rsplit(" ", 1) for line in response.read().decode().splitlines()]
    check(len(dict(lines)) == len(lines), "a header or a series is repeated")
    return dict(lines).get(f'atoll_{name}{{region="{node.region}",node="{node.name}",placement="eu"}}')


def is_accepted(node, path):
    try:
        return request(node, "POST", path, headers={"Atoll-Placement": "eu"})
    except Failed as error:
        raise OSError(error) from None


@case
def placement_operations(sandbox):
    cluster = sandbox.cluster("placement-operations", nodes=3, partitions=4)
    first, second, third = cluster.nodes
    cli(first, "placement", "create", "eu", first.region)
    cli(first, "namespace", "put", "people", "--placement", "eu")
    put(first, PLACED, "before")
    wait_for_value(third, "before")
    check((metric(third, "placement_up"), metric(third, "groups")) == ("1", "4"), "the metrics omit the placement")
    cli(first, "verify")

    note("a corrupt engine")
    third.kill()
    (copy,) = (third.data / "placements").iterdir()
    check(cli_json(third, "verify", "--data", third.data)["placements"][copy.name]["rows"], "verify skips the placement")
    (copy / "db" / "CURRENT").unlink()
    cli(third, "verify", "--data", third.data, fails=True)
    cluster.start_node(third)
    until("the probe passes with a warning", lambda: "placement eu is not running" in str(third.get("/health/region")))
    check(metric(third, "placement_up") == "0", "the metrics omit the failure")
    check(third.status()["placements"][0]["state"] == "stopped", "the status omits the failure")
    put(third, "/v1/data/shop/registers/k", "global")

    note("repair")
    third.kill()
    shutil.rmtree(copy)
    cluster.start_node(third)
    wait_for_value(third, "before")
    note(cli(first, "node", "add", third.name))
    note(cli(first, "status"))

    note("a majority loses the engine, but not the global data")
    for node in (first, second):
        node.kill()
        shutil.rmtree(node.data / "placements")
    for node in (first, second):
        cluster.start_node(node)
    plan = f"/v1/cluster/nodes/recover?lost={first.name},{second.name}"
    until("the recovery is possible", lambda: is_accepted(third, plan))
    note(cli(third, "node", "recover", first.name, second.name, "--placement", "eu", "--yes"))
    wait_for_value(first, "before")
    put(second, PLACED, "after")
    cluster.stop_and_verify()
    return "health, metrics, verification, repair and recovery of an engine"
