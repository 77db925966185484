"""Merges a cart that three partitioned regions have edited, with working and faulty handlers."""

import hashlib
import json
from pathlib import Path

from atoll_client import Client, MergeFailed, Write
from cases.backups import manual_backup, read_only_backup, restore
from cluster import REGIONS, Failed, until
from cases.console import Console
from harness import case, check, cli, cli_json, note, request

CART = Path(__file__).resolve().parents[3] / "examples/merge-handler/cart.wasm"
EDITS = ({"tea": 3, "jam": 1}, {"tea": 2, "egg": 6}, {"tea": 1, "oil": 1})
# Each namespace has the name of its handler.
MERGED = {
    "json-merge": '{"egg":6,"jam":1,"oil":1,"tea":1}',
    "cart": '{"egg":6,"jam":1,"oil":1,"tea":3}',
}
# The instructions of `merge` that cause each failure.
FAULTS = {
    "out_of_fuel": "0340 0c00 0b 00",  # (loop br 0) unreachable
    "trap": "00",  # unreachable
    "out_of_memory": "0340 4110 4000 1a 0c00 0b 00",  # (loop (drop (memory.grow 16)) br 0) unreachable
}


def assemble(instructions):
    """Returns a module whose `merge` function has the given instructions."""

    def sized(data):
        return bytes([len(data)]) + data

    sections = {
        1: bytes.fromhex("02 60017f017f 60027f7f017e"),  # Types
        3: bytes.fromhex("02 00 01"),  # Functions
        5: bytes.fromhex("01 00 01"),  # Memory
        7: b"\3\6memory\2\0\5alloc\0\0\5merge\0\1",  # Exports
        10: b"\2" + b"".join(sized(bytes.fromhex(f"00 {code} 0b")) for code in ("4100", instructions)),
    }
    return b"\0asm\1\0\0\0" + b"".join(bytes([kind]) + sized(data) for kind, data in sections.items())


def check_value(nodes, namespace, expected, *options):
    for node in nodes:
        found = cli(node, "get", namespace, "ann", *options).strip()
        check(found == expected, f"{node.name} returns {found} in {namespace}, expected {expected}")


def edit_while_partitioned(cluster):
    writers = [cluster.nodes_of(region)[0] for region in REGIONS]

    def set_links(action):
        for node, region in zip(writers, REGIONS):
            for peer in set(REGIONS) - {region}:
                cli(node, "link", action, peer)

    set_links("pause")
    for namespace in MERGED:
        for node, cart in zip(writers, EDITS):
            cli(node, "put", namespace, "ann", json.dumps(cart))
    set_links("resume")
    cluster.converge()
    until("the regions are connected", lambda: all(node.is_connected() for node in cluster.nodes))


def check_faults(sandbox, cluster, carts):
    first, last, module = cluster.nodes[0], cluster.nodes[-1], sandbox.directory / "faulty.wasm"
    module.write_bytes(CART.read_bytes()[:-9])
    output = cli(first, "handler", "add", "cart", module, fails=True)
    check("the module is invalid" in output, output)
    for reason, instructions in FAULTS.items():
        module.write_bytes(assemble(instructions))
        cli(first, "handler", "test", f"@{module}", "a", "b", fails=True)
        cli(first, "handler", "add", "cart", module)
        cluster.converge()
        output = cli(last, "get", "cart", "ann", fails=True)
        check("merge handler cart failed" in output, output)
        note(output.splitlines()[0])
        metrics = request(last, "GET", "/metrics").read().decode()
        check(f'reason="{reason}"}} 1' in metrics, f"{reason} was not counted")
        try:
            raise Failed(f"the client returned {carts.get('ann')} instead of {reason}")
        except MergeFailed as error:
            check(error.reason == reason, str(error))
        siblings = [json.loads(sibling.value) for sibling in carts.get_siblings("ann").siblings]
        check(siblings == list(reversed(EDITS)), f"the siblings changed to {siblings}")


def repair_in_console(sandbox, node):
    console = Console(sandbox, f"{node.url}/console")
    console.open("records", namespace="cart", key="ann")
    console.shows("ran out of memory")
    console.open("records", namespace="cart", tab="settings")
    console.click("Upload handler")
    console.page.locator("dialog [name=handler]").fill("cart")
    console.page.locator("dialog [type=file]").set_input_files(CART)
    console.click("Upload")
    console.shows(hashlib.sha256(CART.read_bytes()).hexdigest()[:16])
    console.audit("handlers")
    console.submit("Test", values="\n".join(map(json.dumps, EDITS)))
    console.shows("Order-independent")
    console.open("records", namespace="cart", key="ann")
    for region in REGIONS:
        console.shows("Merged by", console.region(region))
    console.audit("merged-record")
    console.click("Show siblings")
    console.shows("egg", console.page.locator("dialog"))
    console.finish()


def check_restores(sandbox, node, target):
    cli(node, "handler", "add", "unused", CART, "--tenant", "acme")
    cli(node, "backup", "create")
    clone = sandbox.cluster("clone", read_only_backup(target), nodes=3, partitions=4)
    restore(clone.nodes[0], "--all")
    for namespace, merged in MERGED.items():
        check_value(clone.nodes, namespace, merged)
    cli(clone.nodes[1], "handler", "remove", "unused", "--tenant", "acme")
    restore(clone.nodes[2], "--namespace", "cart", "--into", "acme/copy")
    check_value(clone.nodes, "acme/copy", MERGED["cart"])
    clone.stop_and_verify()


@case
def handlers(sandbox):
    target = sandbox.directory / "backup"
    cluster = sandbox.cluster("carts", manual_backup(target), regions=REGIONS, partitions=4)
    first, last = cluster.nodes[0], cluster.nodes[-1]
    cli(first, "handler", "add", "cart", CART)
    for name in MERGED:
        cli(last, "namespace", "put", name, "--conflict-policy", f"custom:{name}")
        output = cli(last, "handler", "test", name, *map(json.dumps, EDITS))
        check(output.startswith(f"{MERGED[name]}\ndeterministic: yes"), output)
    listed = cli_json(last, "handler", "list")
    check(listed["modules"][0]["namespaces"] == ["cart"], f"unexpected handlers: {listed}")
    edit_while_partitioned(cluster)
    for namespace, merged in MERGED.items():
        check_value(cluster.nodes, namespace, merged)
    exported = cli(first, "export", "cart")
    check(len(exported.splitlines()) == len(EDITS), f"the export is missing siblings: {exported}")
    check_restores(sandbox, first, target)

    carts = sandbox.enter_context(Client([first.url])).namespace("cart")
    check_faults(sandbox, cluster, carts)
    repair_in_console(sandbox, first)
    merged = carts.get("ann")
    check(merged.merged_by == "cart", f"the read was not merged: {merged}")
    carts.write(Write.put("ann", merged.value).context(merged.context))
    cluster.converge()
    check_value(cluster.nodes, "cart", MERGED["cart"], "--siblings")
    cluster.stop_and_verify()
    return "three regions and a restored cluster return the same cart, and faulty modules lose nothing"
