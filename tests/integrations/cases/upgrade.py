"""Upgrades a cluster node by node from the previous release, under load."""

import shutil
import signal
from functools import partial

from cases.backups import check_everywhere, check_points, create_point
from cluster import REGIONS, TIMEOUT_SECONDS, Skipped, until
from cases.console import Console
from harness import case, check, check_equal, cli, cli_json, note, table
from cases.storage import STORAGE
from workload import Load, put_object, read_records, write_batch


def stop(node, signal_number=signal.SIGTERM):
    node.process.send_signal(signal_number)
    node.process.wait(TIMEOUT_SECONDS)


def start(cluster, node, binary):
    note(f"starting {node.name} with {binary}")
    cluster.atoll = binary
    cluster.start_node(node)


def wait_for_state(node, state):
    until(f"the upgrade is {state}", lambda: node.get("/v1/cluster/upgrade")["state"] == state)


def wait_for_level(node):
    def is_uniform():
        status = node.get("/v1/cluster/upgrade")
        return all(entry["feature_level"] == status["target_level"] for entry in status["nodes"])

    until("every node is at the new level", is_uniform)


def check_relay(entry, target):
    status = entry.get("/v1/cluster/status", {"Atoll-Target": f"{target.region}/{target.name}"})
    check_equal(f"the node behind {entry.name}", {"node": status["node"]}, {"node": target.name})


def finalize_in_console(sandbox, node):
    console = Console(sandbox, f"{node.url}/console")
    console.open("regions")
    console.shows("Finalize")
    console.audit("upgrade")
    console.submit("Finalize", confirmation="finalize")
    wait_for_state(node, "finalized")
    console.finish()


@case
def upgrade(sandbox):
    old, new = sandbox.options.previous, sandbox.options.atoll
    if not old:
        raise Skipped("the previous release is not available: pass --previous")

    def prepare(cluster):
        cluster.atoll, cluster.hubs = old, {REGIONS[2]: [REGIONS[1]]}
        cluster.nodes = cluster.nodes[:4] + cluster.nodes[6:7]

    tables = STORAGE + table("backup", name="main", target=sandbox.directory / "backup", region=REGIONS[0], interval_ms=5000)
    cluster = sandbox.cluster("upgrade", tables, regions=REGIONS, nodes=3, partitions=8, prepare=prepare)
    first, second, third, west, south = cluster.nodes
    cluster.create_bucket("photos")
    cli(west, "placement", "create", "atlantic", *REGIONS[:2], "--partitions", 2)
    cli(west, "namespace", "put", "placed", "--placement", "atlantic")
    expected = {"shop": {}, "placed": {}}

    # Every write has its own keys, so a later write cannot hide a loss.
    def write_records(node, namespace, number):
        expected[namespace].update(write_batch(node, namespace, f"{node.name}-{number}", 1))

    def write_object(node, number):
        expected["shop"].update(until("an upload succeeds", lambda: put_object(node, "photos", f"{node.name}/{number}", 40_000)))

    def replace(node, binary, signal_number=signal.SIGTERM):
        stop(node, signal_number)
        start(cluster, node, binary)
        until(f"{node.name} is connected", node.is_connected)
        load.advance(3)

    steps = [partial(write_records, node, "shop") for node in cluster.nodes]
    steps += [partial(write_records, west, "placed"), partial(write_object, second), partial(write_object, south)]
    with Load(steps) as load:
        load.advance(5)
        for node in first, west, second:
            replace(node, new)
        check(third.name in cli(first, "upgrade", "finalize", fails=True), "the outdated node was not named")
        cli(first, "node", "check", "stop", third.name, "--wait")
        replace(third, old)
        replace(third, new, signal.SIGKILL)
        replace(south, new)
        wait_for_state(first, "ready")

        note("downgrading after all nodes ran the new release")
        replace(second, old)
        replace(west, old, signal.SIGKILL)
    note("comparing the digests of both releases")
    cluster.converge()
    note("relaying requests between the releases")
    for old_node in second, west:
        check_relay(first, old_node)
        check_relay(old_node, first)
    points = {create_point(first): dict(expected["shop"])}

    done = sum(load.counts)
    with Load([lambda number, step=step: step(done + number) for step in steps]) as load:
        replace(second, new)
        replace(west, new)
        stop(south)
        check(south.name in cli(first, "upgrade", "finalize", fails=True), "the stopped node was not named")
        replace(south, new)
        wait_for_state(west, "ready")
        finalize_in_console(sandbox, south)
        for node in west, first:
            check(cli_json(node, "upgrade", "finalize")["state"] == "finalized", "finalization is not idempotent")
        load.advance(10)

        note("attempting a downgrade after finalization")
        stop(third, signal.SIGKILL)
        start(cluster, third, old)
        check(third.process.wait(TIMEOUT_SECONDS) and "reads formats up to" in third.log.read_text(), "the old binary started")
        replace(third, new)
    cluster.converge()

    note("replacing a disk, first with the old binary")
    stop(south)
    shutil.rmtree(south.data)
    start(cluster, south, old)
    until("the old node is rejected", lambda: f"upgrade {south.name}" in south.log.read_text())
    stop(south)
    start(cluster, south, new)
    until(f"{south.name} is connected", south.is_connected)
    wait_for_level(first)

    check_everywhere(cluster, "acknowledged writes", expected["shop"])
    for node in first, west:
        check_equal(f"placed records on {node.name}", read_records(node, "placed"), expected["placed"])
    check_points(first, points | {create_point(first): expected["shop"]})
    cluster.converge()
    cluster.stop_and_verify()
    return f"{done + sum(load.counts)} writes survived upgrades, downgrades and finalization"
