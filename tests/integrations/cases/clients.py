"""Scenarios that the Rust, Python and TypeScript clients must pass, and their documentation tests.

`CLIENT_LIBRARIES` and `CLIENT_SCENARIOS` select a subset, as comma-separated names.
"""

import contextlib
import doctest
import itertools
import json
import os
import ssl
import sys
import time
from functools import partial
from pathlib import Path

import atoll_client
import boto3
from client_drivers import CallFailed, ProcessDriver, Proxy, PythonDriver
from cluster import REGIONS, TIMEOUT_SECONDS, Failed, command, until
from harness import case, check, cli, cli_json, note, request

EAST, WEST, SOUTH = REGIONS
SOURCES = Path("src/clients")
SCENARIOS = []
scenario = SCENARIOS.append


class Run(contextlib.ExitStack):
    """One scenario with one library, in its own namespace."""

    def __init__(self, cluster, driver, namespace):
        super().__init__()
        self.cluster, self.driver, self.namespace = cluster, driver, namespace
        self.east = cluster.nodes[0]

    def client(self, endpoints=None, **settings):
        urls = [endpoint.url for endpoint in endpoints or self.cluster.nodes]
        settings = {"timeout": 30, "preferred_region": EAST, **settings}
        return self.enter_context(
            contextlib.closing(self.driver(endpoints=urls, namespace=self.namespace, **settings))
        )

    def proxies(self, tls=None):
        return [self.enter_context(contextlib.closing(Proxy(node, tls))) for node in self.cluster.nodes]

    def set_links(self, action):
        for peer in WEST, SOUTH:
            request(self.east, "POST", f"/v1/cluster/links/{peer}/{action}").close()

    def settle(self):
        if self.east.process.poll() is not None:
            self.cluster.start_node(self.east)
        for node in self.cluster.nodes:
            until(f"{node.name} is connected", node.is_connected)
        self.cluster.converge()
        for node in self.cluster.nodes:
            until(f"{node.name} is healthy", partial(node.get, "/health/region"))


def equal(found, expected):
    assert found == expected, f"found {found!r:.500}, expected {expected!r:.500}"


def fails(code, call, *arguments, **options):
    """Expects an error with this code, or with any code in a tuple."""
    try:
        result = call(*arguments, **options)
    except CallFailed as error:
        assert error.code in (code if isinstance(code, tuple) else [code]), f"expected {code}"
        return error
    raise Failed(f"expected {code} for {arguments}, found {result!r}")


def changes_until(client, key):
    """Returns the keys in a watch up to the first change of `key`."""
    keys, deadline = set(), time.monotonic() + TIMEOUT_SECONDS
    while key not in keys:
        check(time.monotonic() < deadline, f"the watch did not deliver {key}")
        if isinstance(event := client.next_event(), list):
            keys.add(event[1])
    return keys


def next_change(client, op):
    """Returns the next change in a watch that has this operation."""

    def poll():
        event = client.next_event()
        return isinstance(event, list) and event[0] == op and event

    return until(f"the watch delivers {op}", poll, pause=0)


@scenario
def record_types(run):
    client, largest = run.client(), "".join(map(chr, range(256))) * 4096

    def read():
        register, field = client.get("k"), client.field("k", "a")
        return [
            register and register[0],
            client.counter("k"),
            client.contains("k", "a"),
            field and field[0],
            client.flag("k"),
        ]

    client.write(
        ["put", "k", largest], ["add_members", "k", ["a", "b"]], ["set_fields", "k", {"a": [1], "b": 2}]
    )
    client.write(["remove_members", "k", ["b"]], ["remove_fields", "k", ["b"]], ["set_flag", "k", False])
    equal(client.write(["increment", "k", 2**62], ["increment", "k", 2**62 + 1]), [2**62, 2**63 + 1])
    equal(read(), [largest, 2**63 + 1, True, [1], False])
    equal([client.members("k"), client.fields("k")], [["a"], [["a", [1]]]])
    client.write(*(["delete", kind, "k"] for kind in ["register", "counter", "set", "map", "flag"]))
    equal(read(), [None, 0, False, None, None])
    client.write(["put_json", "json", {"a": 1}])
    value, _, content_type, _ = client.get("json")
    equal([json.loads(value), content_type], [{"a": 1}, "application/json"])
    client.write(["put", "brief", "", {"ttl_seconds": [1]}])
    until("the register expires", lambda: client.get("brief") is None)


@scenario
def unusual_keys(run):
    """aws/aws-sdk-cpp#1924: URL normalization redirected requests to other keys."""
    client, keys = (
        run.client(),
        ["a//b", "a/../b", "/", "%2F", "a b+c?d#e&f", "é漢😀", "x\n\u2028y", "...", "{}"],
    )
    for number, key in enumerate(keys):
        client.write(["put", key, str(number)], ["add_members", key, [key]])
        equal(
            [client.get(key)[0], client.contains(key, key), client.keys("set", key)],
            [str(number), True, [key]],
        )
    client.watch("snapshot", until_caught_up=True)
    equal({event[1] for event in iter(client.next_event, None) if isinstance(event, list)}, set(keys))
    for name in "", ".", "..":
        fails("invalid_name", client.write, ["put", name, ""])
        fails("invalid_name", client.contains, "set", name)


@scenario
def conditional_batches(run):
    client = run.client()
    client.configure({"home_region": WEST})
    create = ["increment", "{a}:count", 1], ["put", "{a}:name", "1", {"if_absent": []}]
    client.write(*create, consistency="strong")
    fails("precondition_failed", client.write, *create, consistency="strong", region=SOUTH, session="")
    equal(client.counter("{a}:count"), 1)
    replace = ["put", "{a}:name", "2", {"if_match": [client.get("{a}:name")[1]]}]
    client.write(replace)
    fails("precondition_failed", client.write, replace)
    fails("invalid_request", client.write, ["put", "a", ""], ["put", "b", ""])


@scenario
def bounded_counters(run):
    client = run.client()
    fails("not_found", client.write, ["add_bounded", "k", -1])
    client.write(["create_bounded", "k", [7, -2]])
    fails("conflict", client.write, ["create_bounded", "k", [1, 0]])
    for _ in range(2):
        equal(client.write(["add_bounded", "k", -9], region=WEST, key="order"), [-2])
    fails("sold_out", client.write, ["put", "k", "order"], ["add_bounded", "k", -1])
    equal([client.bounded_counter("k"), client.get("k"), client.keys("bounded_counter", "")], [-2, None, ["k"]])
    client.watch("snapshot", until_caught_up=True)
    equal([event for event in iter(client.next_event, None) if isinstance(event, list)], [["put", "k", None, -2]])
    client.write(["delete", "bounded_counter", "k"])
    equal(client.bounded_counter("k"), None)


@scenario
def merge_handlers(run):
    client, sibling = run.client(), {"context": ["-"]}
    client.configure({"conflict_policy": "custom:max"})
    for value in "21":
        client.write(["put", "k", value, sibling])
    equal([client.get("k")[0], client.merged_by("k"), client.get_siblings("k")], ["2", "max", 2])
    client.write(["put", "k", "x", sibling])
    fails("invalid_input", client.get, "k")
    equal([client.resolve("k"), client.merged_by("k"), client.get_siblings("absent")], ["12x", None, None])


@scenario
def pagination(run):
    client, names = run.client(), [f"{{a}} +{number:04}" for number in range(1200)]
    for part in names[:600], names[600:]:
        client.write(*(["set_flag", name, True] for name in part))
        client.write(["add_members", "all", part])
        client.write(["set_fields", "all", dict.fromkeys(part)])
    equal(client.keys("flag", "", region=SOUTH), names)
    equal(client.members("all"), names)
    equal(client.fields("all"), [[name, None] for name in names])


@scenario
def many_keys(run):
    client = run.client()
    client.write(["put", "text", "a"])
    client.write(["put", "bytes", "\xff\0", {"ttl_seconds": [600]}])
    client.write(["put", "k", ""], ["increment", "k", -3], ["set_flag", "k", False])
    client.write(["add_members", "k", ["m"]], ["set_fields", "k", {"f": None}], ["set_scores", "k", {"m": 0}])
    client.write(["create_bounded", "k", [7, 0]])
    records = [["register", "text"], ["register", "bytes"], ["register", "k"], ["counter", "k"], ["flag", "k"]]
    records += [["bounded_counter", "k"], ["set", "k", "m"], ["map", "k", "f"], ["sorted_set", "k", "m"]]
    entries = client.read_many(*records, region=SOUTH)
    equal([value for value, *_ in entries], ["a", "\xff\0", "", -3, False, 7, True, None, 0])
    equal([entries[0], entries[1][2]], [["a", client.get("text")[1], False, 0], True])
    equal(client.read_many(*([kind, "absent", *part] for kind, _, *part in records)), [None] * len(records))
    equal(client.read_many(), [])
    equal(client.read_many(*[["register", "text"]] * 1000), entries[:1] * 1000)
    fails("invalid_request", client.read_many, *[["register", "text"]] * 1001)


@scenario
def many_keys_keep_sessions(run):
    client, reader = run.client(timeout=3), run.client(timeout=3)
    client.configure({"conflict_policy": "siblings"})
    run.settle()
    run.set_links("pause")
    client.write(["put", "k", "a"], ["set_scores", "k", {"m": 1}])
    records = ["register", "unrelated"], ["register", "k"]
    fails("timeout", client.read_many, *records, region=WEST)
    fails("timeout", client.scores, "k", region=WEST)
    equal(client.read_many(["register", "unrelated"], ["counter", "other"], region=WEST), [None, None])
    # A session that has only read a value must not lose that value either.
    equal(reader.read_many(*records)[1][0], "a")
    fails("timeout", reader.get, "k", region=WEST)
    client.write(["put", "k", "b"], region=WEST, session="")
    run.set_links("resume")
    run.settle()
    equal(client.read_many(*records)[1][::3], ["b", 2])
    equal([found[::3] for _, found in client.entries("register", "")], [["b", 2]])


@scenario
def many_keys_fail_over(run):
    """The request uses POST, but a lost response must not tie it to one region."""
    proxies = run.proxies()
    client = run.client(proxies)
    client.write(["put", "k", "a"])
    proxies[0].on_write = lambda: b""
    equal(client.read_many(["register", "k"])[0][0], "a")
    equal([proxies[0].writes, proxies[1].writes + proxies[2].writes], [2, 1])


@scenario
def ranges(run):
    client, names = run.client(), [f"{{a}} +{number:04}" for number in range(1200)]
    for part in names[:600], names[600:]:
        client.write(*(["put", name, name] for name in part))
        client.write(["add_members", "all", part])
        client.write(["set_fields", "all", dict.fromkeys(part, 1)])
    for reverse in False, True:
        options = {"start": names[50], "end": names[1150], "reverse": reverse}
        expected = sorted(names[50:1150], reverse=reverse)
        equal(client.keys("register", "{a}", **options), expected)
        equal([[key, found[0]] for key, found in client.entries("register", "", **options)], [[n, n] for n in expected])
        equal(client.members("all", **options), expected)
        equal(client.fields("all", **options), [[name, 1] for name in expected])
    equal([client.size("set", "all"), client.size("map", "all")], [[1200, False]] * 2)
    equal(client.size("map", "absent"), [0, False])
    fails("invalid_request", client.keys, "register", "", start="b", end="a")
    fails("invalid_request", client.members, "all", start="b", end="a", reverse=True)
    # JavaScript objects reorder numeric names, and UTF-16 sorts the last two names differently.
    unusual = ["10", "9", "__proto__", "\uff21", "😀"]
    client.write(["set_fields", "unusual", dict.fromkeys(unusual, 1)])
    equal([name for name, _ in client.fields("unusual")], unusual)
    equal([name for name, _ in client.fields("unusual", reverse=True)], unusual[::-1])


@scenario
def ttl_changes(run):
    client, hour = run.client(), {"ttl_seconds": [3600]}
    records = [["register", "k"], ["counter", "k"], ["flag", "k"]]
    records += [["set", "k", "m"], ["map", "k", "m"], ["sorted_set", "k", "m"]]
    targets = [(kind, key, {"part": part} if part else {}) for kind, key, *part in records]
    expire = [["expire", kind, key, options | hour] for kind, key, options in targets]
    persist = [["persist", *target] for target in targets]
    equal(client.write(*expire), [False] * 6)
    client.write(["put", "k", "v"], ["increment", "k", 2], ["set_flag", "k", True])
    client.write(["add_members", "k", ["m"]], ["set_fields", "k", {"m": 3}], ["set_scores", "k", {"m": 4}])
    etag = client.get("k")[1]
    for writes, has_ttl in (expire, True), (persist, False):
        equal(client.write(*writes), [True] * 6)
        entries = client.read_many(*records, region=WEST)
        equal([found[::2] for found in entries], [[value, has_ttl] for value in ("v", 2, True, True, 3, 4)])
        equal(entries[0][1], etag)
    client.write(["put", "k", "w"])
    fails("precondition_failed", client.write, ["expire", "register", "k", hour | {"if_match": [etag]}])

    kinds = "set", "map", "sorted_set"
    client.watch("now")
    client.next_event()
    equal(client.write(*(["expire", kind, "k", hour] for kind in kinds)), [True] * 3)
    equal([client.size(kind, "k") for kind in kinds], [[1, True]] * 3)
    equal(next_change(client, "expire"), ["expire", "k", None, True])
    client.write(["persist", "map", "k"])
    equal(client.size("map", "k"), [1, False])
    until("the watch reports the removed TTL", lambda: not next_change(client, "expire")[3])
    client.write(["add_members", "k", ["later"]], *(["expire", kind, "k", {"ttl_seconds": [1]}] for kind in kinds))
    until("the collections expire", lambda: [client.size(kind, "k") for kind in kinds] == [[0, False]] * 3)


@scenario
def map_increments(run):
    proxies = run.proxies()
    client = run.client(proxies)
    client.write(["set_fields", "k", {"name": "ann", "total": 8}])
    proxies[0].on_write = partial(next, iter([b""]), None)
    equal(client.write(["increment_fields", "k", {"visits": 1, "total": 2.5}]), [{"visits": 1, "total": 10.5}])
    fails("conflict", client.write, ["increment_fields", "k", {"name": 1, "visits": 1}])
    equal(client.write(["increment_fields", "k", {"visits": -3}], region=WEST), [{"visits": -2}])
    equal(client.fields("k"), [["name", "ann"], ["total", 10.5], ["visits", -2]])


@scenario
def sorted_sets(run):
    client, scores = run.client(), [[f"p/{number:04}", number // 2 - 100.5] for number in range(1200)]
    for part in scores[:600], scores[600:]:
        client.write(["set_scores", "all", dict(part)])
    equal(client.scores("all", region=SOUTH), scores)
    equal(client.scores("all", reverse=True, limit=3), scores[:-4:-1])
    equal(client.scores("all", limit=1100), scores[:1100])
    equal(client.scores("all", min=-0.5, max=0.5), scores[200:204])
    equal(client.scores("all", min=-1e300, max=-100, reverse=True), scores[1::-1])
    equal([client.size("sorted_set", "all"), client.keys("sorted_set", "")], [[1200, False], ["all"]])
    equal([client.score("all", "p/0000"), client.score("all", "absent")], [-100.5, None])
    fails("invalid_request", client.scores, "all", min=2, max=1)

    client.watch("now", prefix="k")
    client.next_event()
    equal(client.write(["increment_scores", "k", {"ann": 2.5}]), [{"ann": 2.5}])
    equal(next_change(client, "put"), ["put", "k", "ann", 2.5])
    for constructor, score in ("set_scores", "NaN"), ("increment_scores", "Infinity"):
        fails(("invalid_name", "invalid_request"), client.write, [constructor, "k", {"ann": score, "bob": 1}])
    equal(client.scores("k"), [["ann", 2.5]])
    client.write(["remove_scores", "k", ["ann"]])
    equal(next_change(client, "delete"), ["delete", "k", "ann", None])
    client.write(["delete", "sorted_set", "all"])
    equal(client.scores("all"), [])


@scenario
def sessions_and_siblings(run):
    client, other = run.client(timeout=6), run.client(timeout=2, preferred_region=WEST)
    client.configure({"conflict_policy": "siblings"})
    run.settle()
    run.set_links("pause")
    client.write(["put", "k", "a"])
    other.write(["put", "k", "b"])
    # A region without the session's write must not serve that key, but can serve other keys.
    fails("timeout", other.get, "k", region=EAST)
    fails("timeout", other.keys, "register", "", region=EAST)
    equal(other.get("unrelated", region=EAST), None)
    equal(other.get("k", session=client.session_token())[0], "a")
    run.set_links("resume")
    run.settle()
    equal(client.get("k")[3], 2)
    equal(client.resolve("k"), "ab")
    equal(client.get("k", region=SOUTH)[::3], ["ab", 0])


@scenario
def concurrent_writes(run):
    """Azure/azure-sdk-for-python#47256: the session header grew until requests were rejected."""
    client = run.client()
    client.concurrently(*(["increment", f"k{number % 50}", 1] for number in range(100)))
    equal(sum(client.counter(key, region=WEST) for key in client.keys("counter", "", region=WEST)), 100)
    check(len(client.session_token()) < 400, "the session token grows with the number of requests")


@scenario
def nearest_region(run):
    east, _, south = proxies = run.proxies()
    east.delay = south.delay = 0.7
    run.client(proxies, preferred_region=None).write(["increment", "k", 1])
    equal([proxy.writes for proxy in proxies], [0, 1, 0])


@scenario
def lost_responses(run):
    """redis/redis-py#261 and redis/jedis#3187: a retry after a lost response incremented twice."""
    proxies = run.proxies()
    responses = [
        b"",
        *(
            b"HTTP/1.1 %d Error\r\nConnection: close\r\nRetry-After: 1\r\n\r\n" % status
            for status in (502, 429)
        ),
    ]
    proxies[0].on_write, started = partial(next, iter(responses), None), time.monotonic()
    equal(run.client(proxies).write(["increment", "k", 1]), [1])
    equal([proxy.writes for proxy in proxies], [4, 0, 0])
    check(time.monotonic() - started >= 2, "Retry-After was ignored")
    proxies[0].on_write = lambda: b""
    fails("outcome_unknown", run.client(proxies, timeout=3).write, ["put", "lock", "", {"if_absent": []}])
    for write in ["put", "plain", ""], ["delete", "register", "plain"]:
        equal(fails("outcome_unknown", run.client(proxies, timeout=3).write, write).region, EAST)
    equal(proxies[1].writes + proxies[2].writes, 0)


@scenario
def write_without_effect_fails_over(run):
    proxies, body = run.proxies(), b'{"code": "unavailable", "committed_locally": false}'
    head = b"HTTP/1.1 503 Error\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % len(body)
    proxies[0].on_write = lambda: head + body
    run.client(proxies).write(["put", "k", ""])
    equal([proxies[0].writes, proxies[1].writes + proxies[2].writes], [1, 1])


@scenario
def global_name(run):
    """okhttp#9218 and TykTechnologies/tyk#1485: busy connections ignored a DNS change."""
    east, west, _ = run.cluster.nodes
    # Like a DNS change, replacing the proxy's node affects only new connections.
    name = run.proxies()[0]
    client, increment = run.client([name]), ["increment", "k", 1]

    def lose_response_and_move(node):
        name.node, name.on_write = node, lambda: None
        return b""

    client.write(increment)
    name.on_write = partial(lose_response_and_move, west)
    error = fails("outcome_unknown", client.write, increment)
    equal(error.region, EAST)
    client.write(increment)

    def repeat():
        # Keeps the connection to the previous region busy.
        client.get("other")
        with contextlib.suppress(CallFailed):
            return client.write(increment, region=EAST, key=error.key)

    name.node = east
    until("the client follows the name back", repeat, seconds=30)
    name.on_write = partial(lose_response_and_move, west)
    fails("outcome_unknown", client.write, ["put", "plain", ""])
    client.write(["put", "next", ""])
    run.settle()
    equal(client.counter("k", region=WEST), 3)


@scenario
def exceeded_quota_is_final(run):
    proxies, body = run.proxies(), b'{"code": "quota_exceeded"}'
    head = b"HTTP/1.1 507 Error\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % len(body)
    proxies[0].on_write = lambda: head + body
    client = run.client(proxies)
    fails("quota_exceeded", client.write, ["increment", "k", 1])
    fails("quota_exceeded", client.write, ["put", "k", ""])
    equal([proxy.writes for proxy in proxies], [2, 0, 0])


@scenario
def frozen_watch(run):
    """etcd-io/etcd#7593: a watch hung on an unresponsive node and missed events."""
    proxies, writer = run.proxies(), run.client()
    client = run.client(proxies, timeout=6)
    client.watch("now", prefix="k")
    cursor = client.next_event()
    writer.store_cursor("indexer", cursor)
    proxies[0].is_frozen = True
    writer.write(["put", "ignored", ""])
    writer.write(["put", "k", "\xff"], ["set_fields", "k", {"f": 1}])
    equal(changes_until(client, "k"), {"k"})
    for start in ("cursor", cursor), ("consumer", "indexer"):
        writer.watch(*start, prefix="k", until_caught_up=True)
        changes = [event for event in iter(writer.next_event, None) if isinstance(event, list)]
        equal(changes, [["put", "k", None, "\xff"], ["put", "k", "f", 1]])
    writer.delete_consumer("indexer")


@scenario
def tls_and_token_provider(run):
    certificates, token_file = run.cluster.certificates, run.cluster.directory / "token"
    admin = "--auth-key", certificates / "auth.key"
    old, new = (
        cli_json(run.east, "key", "create", run.namespace, "--role", "writer", *admin) for _ in range(2)
    )
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificates / "https.pem", certificates / "https.key")
    proxies = run.proxies(tls)
    fails("unreachable", run.client(proxies, timeout=1).write, ["increment", "k", 1])
    client = run.client(proxies, token_file=str(token_file), ca_file=str(certificates / "ca.pem"))
    token_file.write_text(f"{old['id']}.wrong")
    fails("unauthenticated", client.get, "k")
    token_file.write_text(f"{old['id']}.{old['secret']}\n")
    client.watch("now")
    client.next_event()
    token_file.write_text(f"{new['id']}.{new['secret']}\n")
    cli(run.east, "key", "revoke", old["id"], *admin)
    client.write(["put", "k", ""])
    changes_until(client, "k")


@scenario
def object_search(run):
    client = run.client()
    # A node with a cluster secret rejects the `anonymous` S3 credentials of the harness.
    admin = "--auth-key", run.cluster.certificates / "auth.key"
    access_key = cli_json(run.east, "key", "create", run.namespace, "--role", "admin", *admin)
    s3 = boto3.Session(access_key["id"], access_key["secret"]).client("s3", endpoint_url=run.east.s3_url)
    run.settle()
    s3.create_bucket(Bucket=run.namespace)
    client.configure({"search_index": True})
    for key, environment in {"a/1": "prod", "a/2": "test", "b/1": "prod"}.items():
        s3.put_object(Bucket=run.namespace, Key=key, Body=b"abc", Tagging=f"env={environment}")
    equal(client.search("tag.env=prod size>=3", "a/"), [["a/1", 3, {"env": "prod"}]])
    fails("invalid_request", client.search, "size>=many", "")
    run.set_links("pause")
    isolated = run.client([run.east], timeout=3, consistency="global_quorum")
    fails("timeout", isolated.search, "size=3", "")
    run.set_links("resume")


def kill_region_in_mid_run(run, consistency):
    """Kills the client's region after it has applied an increment, but before the client has the response."""
    proxies, watcher = run.proxies(), run.client()
    client = run.client(proxies, timeout=9, consistency=consistency)
    watcher.watch("now")
    watcher.next_event()

    def work(numbers):
        for number in numbers:
            client.write(["put", f"k{number}", str(number)])
            equal(
                [client.get(f"k{number}")[0], client.get(f"k{number // 2}")[0]],
                [str(number), str(number // 2)],
            )
            check(client.write(["increment", "total", 1])[0] > number, "an acknowledged increment is missing")

    def kill():
        run.east.kill()
        return b""

    work(range(20))
    if consistency == "local_quorum":
        # At this level, writes that have not been replicated would be unavailable.
        run.cluster.converge()
    proxies[0].on_write = kill
    error = fails("outcome_unknown", client.write, ["increment", "total", 1])
    equal([error.region, proxies[1].writes, proxies[2].writes], [EAST, 0, 0])
    proxies[0].on_write = lambda: None
    work(range(20, 40))
    missing = {f"k{number}" for number in range(40)}
    while missing:
        missing -= changes_until(watcher, min(missing))
    run.settle()
    client.write(["increment", "total", 1], region=error.region, key=error.key)
    equal([client.counter("total", region=region) for region in REGIONS], [41] * 3)


@scenario
def region_killed_at_local_quorum(run):
    kill_region_in_mid_run(run, "local_quorum")


@scenario
def region_killed_at_global_quorum(run):
    kill_region_in_mid_run(run, "global_quorum")


@scenario
def placement_redirects(run):
    """adobe/fetch#447: credentials followed a redirect. boto/botocore#1708: a redirect was cached forever."""
    cli(run.east, "placement", "create", "private", WEST, "--transit", "redirect", "--partitions", 4)
    west = run.cluster.nodes[1]
    cli(west, "namespace", "put", run.namespace, "--placement", "private")
    proxies = run.proxies()
    # The placement's region is the farthest, so latency alone does not lead there.
    proxies[1].delay = 0.1
    client = run.client(proxies)
    equal([client.write(["increment", "n", 1]) for _ in range(3)], [[1], [2], [3]])
    # The Location header would bypass the proxies.
    east_writes, west_writes, south_writes = (proxy.writes for proxy in proxies)
    equal([east_writes, west_writes], [1, 3])
    # A browser finds the placement by elimination, so it can try each outside region once.
    south_limit = 1 if client.hides_redirects else 0
    check(south_writes <= south_limit, f"{SOUTH} is outside the placement, but received {south_writes} writes")
    watcher = run.client()
    watcher.watch("snapshot")
    changes_until(watcher, "n")
    fails("outside_placement", run.client([run.east]).counter, "n")
    fails("outside_placement", client.counter, "n", region=EAST)

    cli(west, "namespace", "drop", run.namespace, "--yes")
    cli(west, "namespace", "put", run.namespace, "--placement", "global")
    cli(west, "placement", "delete", "private")
    cli(west, "placement", "create", "moved", SOUTH, "--transit", "redirect", "--partitions", 4)
    cli(run.cluster.nodes[2], "namespace", "put", run.namespace, "--placement", "moved")
    equal(client.write(["increment", "n", 1]), [1])


def check_documentation(cluster, examples):
    example = (SOURCES / "rust/examples/quickstart.rs").read_text().split("\n", 2)[2]
    check(example in (SOURCES / "rust/README.md").read_text(), "the Rust README differs from quickstart.rs")
    command("env", f"ATOLL_ENDPOINT={','.join(node.url for node in cluster.nodes)}", examples / "quickstart")
    text = (SOURCES / "python/README.md").read_text() + atoll_client.Write.__doc__
    for port, node in enumerate(cluster.nodes, 8101):
        text = text.replace(f"http://127.0.0.1:{port}", node.url)
    result = doctest.DocTestRunner().run(doctest.DocTestParser().get_doctest(text, {}, "README.md", None, 0))
    check(result.attempted and not result.failed, "the examples in the Python README failed")
    command(
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--cache-dir",
        cluster.directory / "mypy",
        SOURCES / "python/atoll_client",
    )


def selected(variable, choices):
    names = os.environ[variable].split(",") if variable in os.environ else choices
    return {name: choices[name] for name in names}


@case
def clients(sandbox):
    examples = Path(sandbox.options.atoll).with_name("examples")
    drivers = {
        "rust": partial(ProcessDriver, [examples / "scenario_driver"]),
        "python": partial(PythonDriver, atoll_client.Client),
        "asyncio": partial(PythonDriver, atoll_client.AsyncClient),
        "typescript": partial(ProcessDriver, ["node", SOURCES / "typescript/test/driver.js"]),
    }
    drivers = selected("CLIENT_LIBRARIES", drivers)
    scenarios = selected("CLIENT_SCENARIOS", {function.__name__: function for function in SCENARIOS})
    check(
        "rust" not in drivers or (examples / "scenario_driver").exists(),
        f"{examples} has no scenario_driver: run `cargo build --examples`",
    )
    cluster = sandbox.cluster("clients", regions=REGIONS)
    # Access keys require a cluster secret.
    cluster.kill_all()
    cluster.run("key", "init", "--dir", cluster.certificates)
    cluster.tables = '\n[auth]\nanonymous = "admin"\n'
    cluster.write_config()
    cluster.start_nodes()
    cluster.run("certs", "https", "--host", "127.0.0.1", "--dir", cluster.certificates)
    for function, (library, driver) in itertools.product(scenarios.values(), drivers.items()):
        name = f"{library}-{function.__name__}".replace("_", "-")
        note(name)
        with Run(cluster, driver, name) as run:
            run.settle()
            function(run)
    summary = f"{', '.join(drivers)} passed {len(scenarios)} scenarios each"
    if os.environ.keys() & {"CLIENT_LIBRARIES", "CLIENT_SCENARIOS"}:
        return summary
    check_documentation(cluster, examples)
    return f"{summary}, and the README examples ran"
