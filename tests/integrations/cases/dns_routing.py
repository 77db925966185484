"""Tests `atoll dns` with dig and Unbound. Loopback subnets stand in for client networks."""

import os
import random
import re
import shutil
import signal
import socket
import time
import urllib.request

from client_drivers import Proxy
from cluster import FIRST_PORT, LAST_PORT, REGIONS, Skipped, command, free_ports, until
from harness import case, check, cli, cli_json, table

EAST, WEST, SOUTH = REGIONS
ZONE = "atoll.example.org"
LOCATIONS = dict(zip(REGIONS, ([39, -77], [53, -6], [19, 73])))
ADDRESSES = {region: f"127.0.1.{number}" for number, region in enumerate(REGIONS, 1)}
NETWORKS = {region: f"127.{number}.0" for number, region in enumerate(REGIONS, 1)}
QUERY = b"\0\1\0\0\0\1\0\0\0\0\0\0\5atoll\7example\3org\0\0\1\0\1"

UNBOUND = """server:
    interface: 127.0.0.1@{resolver}
    username: ""
    chroot: ""
    pidfile: ""
    directory: ""
    use-syslog: no
    do-not-query-localhost: no
    module-config: "subnetcache iterator"
    send-client-subnet: 127.0.0.1
    use-caps-for-id: yes
    qname-minimisation-strict: yes
stub-zone:
    name: {zone}
    stub-addr: 127.0.0.1@{port}
"""


def dig(port, *arguments):
    return command("dig", "@127.0.0.1", "-p", port, *arguments)


def resolves(port, client, region, *options, name=ZONE):
    """Returns whether a client in the network of one region is routed to `region`."""
    return dig(port, "-b", f"{NETWORKS[client]}.9", "+short", name, *options).strip() == ADDRESSES[region]


def fetch(port, path):
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as response:
        return response.read().decode()


def check_protocol(port, resolver):
    for server in port, resolver:
        for region in REGIONS:
            # coredns/coredns#779: the response for AAAA hid the A record.
            check("status: NOERROR" in dig(server, ZONE, "AAAA"), "a missing type is an error")
            for name, transport in (ZONE, "+notcp"), (f"my.photos.s3.{ZONE}", "+tcp"):
                check(resolves(server, region, region, transport, name=name), f"{name} misroutes {region}")
            check(resolves(server, EAST, region, name=f"{region}.{ZONE}"), f"the name of {region} is wrong")
    for arguments, pattern in {
        f"missing.{ZONE}": r"NXDOMAIN.*flags: qr aa rd;.*AUTHORITY SECTION.*SOA",
        "example.com": r"REFUSED.*flags: qr rd;.*ANSWER: 0",
        "version.bind CH TXT": "REFUSED",
        f"{ZONE} AXFR": "Transfer failed",
        f"{ZONE} +opcode=update": "NOTIMP",
        f"{ZONE} +edns=1 +noednsnegotiation": "BADVERS",
        f"{ZONE} +ednsopt=8:000117000a0001": "FORMERR",
        f"{ZONE} +ednsopt=65001:00": "NOERROR",
        # TechnitiumSoftware/DnsServer#1699: the subnet in the response differed from the query.
        f"{ZONE} +subnet=127.2.4.0/22": r"CLIENT-SUBNET: 127.2.4.0/22/16.*127.0.1.2",
        f"{ZONE} NS": rf"NS\s+ns.{ZONE}.*ADDITIONAL SECTION",
        f"ns.{ZONE} AAAA +noedns +ignore": "flags: qr aa tc",
        f"ns.{ZONE} AAAA +noedns": r"ANSWER: 20.*\(TCP\)",
    }.items():
        output = dig(port, *arguments.split())
        check(re.search(pattern, output, re.S) and "extra bytes" not in output, f"expected {pattern} in:{output}")


def check_hostile_clients(sandbox, port):
    address = "127.0.0.1", port
    udp = sandbox.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    for _ in range(300):
        for _ in range(10):
            udp.sendto(QUERY[: random.randrange(len(QUERY))] + os.urandom(random.choice([0, 9, 5000])), address)
        # Leaves more incomplete queries open than the server has connection slots.
        sandbox.enter_context(socket.create_connection(address)).sendall(b"\0\x40" + os.urandom(20))
    with socket.create_connection(address, timeout=10) as tcp, tcp.makefile("rb") as responses:
        tcp.sendall((len(QUERY).to_bytes(2, "big") + QUERY) * 3)
        for _ in range(3):
            response = responses.read(int.from_bytes(responses.read(2), "big"))
            check(response[:4] == b"\0\1\x84\0", f"a pipelined query returned {response}")
    check(resolves(port, WEST, WEST), "malformed queries broke the server")


@case
def dns(sandbox):
    if not shutil.which("dig"):
        raise Skipped("dig is not installed")
    cluster = sandbox.cluster("dns", regions=REGIONS)
    east, west, south = cluster.nodes
    port, status, resolver = free_ports(3, random.randrange(FIRST_PORT, LAST_PORT - 1000))
    glue = [f"2001:db8::{number}" for number in range(1, 21)]
    cluster.tables = f'\n[dns]\nzone = "{ZONE}"\n'
    cluster.tables += table("dns.server", name=f"ns.{ZONE}", addresses=glue, status=f"127.0.0.1:{status}")
    proxies = {node.region: Proxy(node, host=ADDRESSES[node.region]) for node in cluster.nodes}
    for region, proxy in proxies.items():
        sandbox.callback(proxy.close)
        endpoints, networks = [proxy.url.removeprefix("http://")], [f"{NETWORKS[region]}.0/16"]
        cluster.tables += table("dns.region", id=region, endpoints=endpoints, networks=networks, location=LOCATIONS[region])
    cluster.write_config()
    cli(east, "config", "reload")

    def start():
        listen = "--listen", f"127.0.0.1:{port}", "--status-listen", f"127.0.0.1:{status}"
        process = sandbox.spawn(cluster.atoll, "dns", "serve", "--config", cluster.config, *listen)
        until("the name server has started", lambda: fetch(status, "/health/live"))
        return process

    def wait_for_health(count):
        pattern = r"atoll_dns_healthy_addresses\S+ 1"
        until(f"{count} regions are up", lambda: len(re.findall(pattern, fetch(status, "/metrics"))) == count)

    def failover_seconds(fault, region):
        check(not resolves(resolver, SOUTH, region), f"clients were in {region} before the fault")
        started = time.monotonic()
        fault()
        until(f"clients are routed to {region}", lambda: resolves(resolver, SOUTH, region), seconds=15)
        return time.monotonic() - started

    sandbox.spawn("unbound", "-d", "-c", sandbox.file("unbound.conf", UNBOUND.format(resolver=resolver, port=port, zone=ZONE)))
    server = start()
    until("Unbound has started", lambda: socket.create_connection(("127.0.0.1", resolver))).close()
    wait_for_health(3)
    check_protocol(port, resolver)
    check_hostile_clients(sandbox, port)
    check('result="failed"' not in fetch(status, "/metrics"), "a query caused a panic")

    cli(east, "dns", "drain", WEST)
    until("the drain takes effect", lambda: resolves(port, WEST, EAST))
    server.terminate()
    check(server.wait(30) == 0, "the name server did not stop cleanly")
    check(cli_json(east, "dns", "status")["servers"][0]["error"], "the stopped name server is not reported")
    server = start()
    check(resolves(port, WEST, EAST), "the drain did not survive a restart")
    check("up, drained" in cli(east, "dns", "status"), "the status omits the drain")
    cli(east, "dns", "resume", WEST)
    until("the region is resumed", lambda: resolves(port, WEST, WEST))

    crash = failover_seconds(south.kill, WEST)
    hang = failover_seconds(lambda: west.process.send_signal(signal.SIGSTOP), EAST)
    east.kill()
    wait_for_health(0)
    check(resolves(port, SOUTH, SOUTH), "the server does not fail open")

    valid = cluster.config.read_text()
    for text, message, region in ("[", "cannot reload", SOUTH), (valid + "weight = 0\n", "reloaded", WEST):
        cluster.config.write_text(text)
        server.send_signal(signal.SIGHUP)
        log = sandbox.directory / f"{os.path.basename(cluster.atoll)}.log"
        until(f"the log contains {message!r}", lambda: message in log.read_text())
        check(resolves(port, SOUTH, region), f"wrong region after {message!r}")
    return f"Unbound returned another region {crash:.1f} s after a crash and {hang:.1f} s after a hang"
