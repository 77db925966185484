"""The TypeScript client in Node and in Chromium. clients.py runs the shared scenarios in Node."""

import http.server
import json
import re
import shutil
import threading
from functools import partial

from playwright.sync_api import sync_playwright

from cases import clients
from cases.clients import EAST, SOURCES, WEST, Run, equal, fails, selected
from client_drivers import CallFailed, Driver
from cluster import REGIONS, Skipped, command, until
from harness import case, check, cli, cli_json, note

PACKAGE = SOURCES / "typescript"
# Scenarios that control connections, inject responses without CORS headers, or set a CA.
NODE_ONLY = (
    "exceeded_quota_is_final",
    "global_name",
    "lost_responses",
    "many_keys_fail_over",
    "tls_and_token_provider",
    "write_without_effect_fails_over",
)


@case
def node(sandbox):
    cluster = sandbox.cluster("node")
    url = cluster.nodes[0].url
    command("node", PACKAGE / "test/node.test.js", ATOLL_ENDPOINT=url)
    blocks = re.findall(r"```js\n(.*?)```", (PACKAGE / "README.md").read_text(), re.DOTALL)
    program = re.sub(r"http://127.0.0.1:810\d", url, "".join(blocks))
    # Like `npm install DIRECTORY`, which creates a link.
    (sandbox.directory / "node_modules").mkdir()
    (sandbox.directory / "node_modules/atoll-client").symlink_to(PACKAGE.resolve())
    output = command("node", sandbox.file("readme.mjs", program))
    equal(output.splitlines(), re.findall(r"console\.log.* // (.*)", program))
    return "the tests and the README examples passed"


class Files(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


class BrowserDriver(Driver):
    """A page from `origin` that runs the client. Each page has its own connections and preflight cache."""

    hides_redirects = True

    def __init__(self, chromium, origin, credentials=None, **settings):
        self.page = chromium.new_page()
        self.page.goto(f"{origin}/test/")
        self.page.evaluate(
            """async ([settings, credentials]) => {
                window.atoll = await import("/dist/index.js");
                const { createDriver } = await import("/test/commands.js");
                window.execute = createDriver(atoll, settings, { credentials });
            }""",
            [settings, credentials],
        )

    def call(self, method, arguments, options):
        line = json.dumps({"method": method, "arguments": arguments, **options})
        response = json.loads(self.page.evaluate("line => execute(line)", line))
        if "code" in response:
            raise CallFailed(**response)
        return response["result"]

    def close(self):
        self.page.close()


def fetch_status(driver, url, **options):
    """Returns the status that a page can read, or None if the browser hides the response."""
    script = "([url, options]) => fetch(url, options).then(response => response.status, () => null)"
    return driver.page.evaluate(script, [url, options])


def origins(run, allowed, forbidden):
    """surrealdb/surrealdb#6: errors had no CORS headers. kurrent-io/KurrentDB#186: headers were missing."""
    client, stranger = run.client(), run.client(origin=forbidden, timeout=2)
    # TanStack/db#1541: writes needed an API that only pages with HTTPS have.
    check(not client.page.evaluate("isSecureContext"), "the page should be served without HTTPS")
    client.write(["put", "k", "v"])
    record = f"{run.east.url}/v1/data/{run.namespace}/registers/k"
    equal(fetch_status(client, record, headers={"If-None-Match": client.get("k")[1]}), 304)
    json_type = {"Content-Type": "application/json"}
    equal(fetch_status(client, record, method="PATCH", headers=json_type, body='{"ttl_seconds": 600}'), 204)
    equal(fetch_status(client, record, credentials="include"), None)
    equal(fetch_status(client, record, method="DELETE", headers={"Atoll-Csrf": "1"}), None)
    equal(fetch_status(client, f"{run.east.url}/v1/cluster/status"), None)

    # The ETag does not cover the TTL, so a cached response would keep the old expiry.
    has_ttl = "([url, name]) => new atoll.Client(url).namespace(name).get('k').then(found => !!found.expiresAt)"
    equal(client.page.evaluate(has_ttl, [run.east.url, run.namespace]), True)
    client.write(["persist", "register", "k"])
    equal(client.page.evaluate(has_ttl, [run.east.url, run.namespace]), False)

    admin = "--auth-key", run.cluster.certificates / "auth.key"
    key = cli_json(run.east, "key", "create", run.namespace, "--role", "reader", *admin)
    reader = run.client(credentials=f"{key['id']}.{key['secret']}")
    equal(reader.get("k")[0], "v")
    fails("forbidden", reader.write, ["put", "k", "w"])
    fails("unauthenticated", run.client(credentials=f"{key['id']}.wrong").get, "k")

    check("cors.origins" in fails("unreachable", stranger.get, "k").message, "the error has no advice")
    fails("unreachable", stranger.write, ["put", "k", "forged"])
    # A form can send this request without a preflight.
    counter = record.replace("registers", "counters")
    fetch_status(stranger, counter, method="POST", mode="no-cors", body='{"add": 1}')
    equal([client.get("k")[0], client.counter("k")], ["v", 0])

    run.cluster.config.write_text(run.cluster.config.read_text().replace(allowed, "*"))
    cli(run.east, "config", "reload")
    until("the reload allows every origin", lambda: fetch_status(stranger, record) == 200)


def repeats_stay_in_one_region(run):
    """Chromium repeats a request whose connection breaks, so a rejection may follow an applied write."""
    proxies, body = run.proxies(), b'{"code": "unavailable", "committed_locally": false}'
    client = run.client(proxies)
    head = b"HTTP/1.1 503 Error\r\nAccess-Control-Allow-Origin: *\r\nContent-Length: %d\r\n\r\n" % len(body)
    client.counter("k")
    proxies[0].on_write = partial(next, iter([b"", head + body]), None)
    equal(client.write(["increment", "k", 1]), [1])
    equal([proxy.writes for proxy in proxies], [3, 0, 0])


def placement_proxying(run):
    cli(run.east, "placement", "create", "proxied", WEST, "--partitions", 4)
    cli(run.cluster.nodes[1], "namespace", "put", run.namespace, "--placement", "proxied")
    client = run.client([run.east])
    equal([client.write(["increment", "k", 1]), client.counter("k", region=EAST)], [[1], 1])


@case
def browser(sandbox):
    if not shutil.which("chromium"):
        raise Skipped("chromium is not installed")
    files = sandbox.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(Files, directory=PACKAGE)))
    threading.Thread(target=files.serve_forever, daemon=True).start()
    sandbox.callback(files.shutdown)
    allowed, forbidden = (f"http://{name}.test:{files.server_port}" for name in ("app", "other"))
    cluster = sandbox.cluster("browser", regions=REGIONS)
    cluster.kill_all()
    cluster.run("key", "init", "--dir", cluster.certificates)
    cluster.tables = f'\n[auth]\nanonymous = "admin"\n[cors]\norigins = ["{allowed}"]\n'
    cluster.write_config()
    cluster.start_nodes()
    chromium = sandbox.enter_context(sync_playwright()).chromium.launch(
        executable_path=shutil.which("chromium"), args=["--host-resolver-rules=MAP *.test 127.0.0.1", "--no-proxy-server"]
    )
    driver = partial(BrowserDriver, chromium, origin=allowed)
    functions = [*clients.SCENARIOS, repeats_stay_in_one_region, placement_proxying]
    scenarios = {function.__name__: function for function in functions if function.__name__ not in NODE_ONLY}
    # This scenario runs last, because it allows every origin.
    scenarios["origins"] = partial(origins, allowed=allowed, forbidden=forbidden)
    scenarios = selected("CLIENT_SCENARIOS", scenarios)
    for name, function in scenarios.items():
        note(name)
        with Run(cluster, driver, name.replace("_", "-")) as run:
            run.settle()
            function(run)
    return f"Chromium passed {len(scenarios)} scenarios from another origin"
