"""Console cases, in Chromium. Set SCREENSHOTS to a directory to save an image of every page."""

import gzip
import os
import random
import re
import shutil
import urllib.request
from pathlib import Path
from urllib.parse import quote, urlencode

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect, sync_playwright

from cluster import FIRST_PORT, LAST_PORT, REGIONS, Cluster, Skipped, free_ports, until
from harness import MIB, case, check, request, table
from cases.sso import Mock, restart, rule

HOSTILE = "<img src=x onerror=alert(1)>"
# Names that have broken other consoles: minio/object-browser#876, #1086, #1262 and #2170.
AWKWARD_NAMES = ("02%20-.mp3", "a b+c&d*#?.txt", "про", HOSTILE)
# Chromium logs every 4xx and 5xx response, including those for a missing key or a lost region.
EXPECTED_LOG = re.compile(r"Failed to load resource: .* status of (401|404|503|504)")


class Console:
    """A browser tab that records script errors, CSP violations and alerts."""

    def __init__(self, sandbox, url, **options):
        if not shutil.which("chromium"):
            raise Skipped("chromium is not installed")
        browser = sandbox.enter_context(sync_playwright()).chromium.launch(executable_path=shutil.which("chromium"))
        self.url, self.errors = url, []
        self.page = page = browser.new_page(viewport={"width": 1360, "height": 860}, **options)
        sandbox.callback(lambda: page.screenshot(path=sandbox.directory / "last.png"))
        expect.set_options(timeout=30_000)
        page.on("pageerror", lambda error: self.errors.append(error.stack))
        page.on("dialog", lambda dialog: self.errors.append("a script opened a dialog"))
        page.on("console", lambda log: log.type != "error" or EXPECTED_LOG.match(log.text) or self.errors.append(log.text))
        page.goto(url)

    def open(self, name, **params):
        self.page.goto(f"{self.url.rstrip('/')}/#/{name}?{urlencode(params)}")

    def click(self, name, role="button", within=None):
        (within or self.page).get_by_role(role, name=name, exact=True).first.click()

    def region(self, name):
        return self.page.get_by_role("region", name=name)

    def submit(self, button, within=None, **values):
        """Opens a dialog, fills it in and submits it."""
        self.click(button, within=within)
        dialog = self.page.wait_for_selector("dialog")
        for name, value in values.items():
            control = self.page.locator(f"dialog [name={name}]")
            (control.select_option if control.locator("option").count() else control.fill)(value)
        self.page.locator("dialog .primary").click()
        dialog.wait_for_element_state("hidden")

    def copy_result(self):
        text = self.page.locator("dialog textarea").last.input_value()
        self.click("Close")
        return text

    def shows(self, text, within=None):
        expect(within or self.page.locator("body")).to_contain_text(text)

    def upload(self, files, content_type):
        payloads = [{"name": name, "mimeType": content_type, "buffer": data} for name, data in files.items()]
        self.page.locator("[type=file]").set_input_files(payloads)
        self.shows(f"Uploaded {len(files)} file")

    def download(self):
        with self.page.expect_download() as download:
            self.click("Download", "link")
        return Path(download.value.path()).read_bytes()

    def sign_in(self, key):
        key_id, _, secret = key.partition(".")
        self.page.get_by_label("Access key ID").fill(key_id)
        self.page.get_by_label("Secret key").fill(secret)
        self.click("Sign in")
        self.shows("Sign out")

    def audit(self, name):
        """Checks the accessibility and the width of the page in both themes and on a phone."""
        expect(self.page.locator("#content .loading")).to_have_count(0)
        self.errors += self.page.get_by_role("alert").all_inner_texts()
        for variant, scheme, width in (("phone", "light", 390), ("dark", "dark", 1360), ("light", "light", 1360)):
            self.page.emulate_media(color_scheme=scheme)
            self.page.set_viewport_size({"width": width, "height": 860})
            if self.page.evaluate("() => document.documentElement.scrollWidth") > width:
                self.errors.append(f"{name} ({variant}) scrolls horizontally")
            for found in Axe().run(self.page, options={"preload": False}).response["violations"]:
                if found["impact"] in ("serious", "critical"):
                    self.errors.append(f"{name} ({variant}): {found['id']}: {found['nodes'][0]['html']}")
            if directory := os.environ.get("SCREENSHOTS"):
                self.page.screenshot(path=f"{directory}/{name}-{variant}.png")

    def finish(self):
        check(not self.errors, "\n  ".join(self.errors))


def start_dev(sandbox, tables="", hubs=None):
    """Runs `atoll dev`, and returns its first node and a console at the URL that it prints."""
    cluster = Cluster(sandbox.options.atoll, 1, sandbox.directory, REGIONS, random.randrange(FIRST_PORT, LAST_PORT - 1000))
    cluster.name, cluster.tables, cluster.hubs = "demo", tables, hubs or {}
    cluster.write_config()
    process = sandbox.spawn(cluster.atoll, "dev", "--config", cluster.config, "--data", sandbox.directory / "data")
    for node in cluster.nodes:
        node.process = process
    log = sandbox.directory / f"{Path(cluster.atoll).name}.log"
    url = until("the URL is printed", lambda: re.search(r"http://\S+/console", log.read_text()))[0]
    until("the regions are connected", lambda: all(node.is_connected() for node in cluster.nodes))
    return cluster.nodes[0], Console(sandbox, url)


def start_with_keys(cluster):
    """Restarts a cluster with authentication, and returns an admin's key."""
    cluster.kill_all()
    cluster.run("key", "init", "--dir", cluster.certificates)
    for node in cluster.nodes:
        cluster.start_node(node)
    for node in cluster.nodes:
        until(f"{node.name} is healthy", lambda: node.get("/health/region"))
    url = cluster.nodes[0].url
    created = cluster.run("key", "create", "root", "--role", "admin", "--auth-key", cluster.certificates / "auth.key", "--endpoint", url)
    return re.search(r"\w+\.[\w-]{30,}", created)[0]


@case
def demo(sandbox):
    _, console = start_dev(sandbox)
    console.click("Buckets", "link")
    console.submit("Create bucket", bucket="photos")
    data = os.urandom(9 * MIB)
    console.upload({"multipart.bin": data}, "application/octet-stream")
    console.click("multipart.bin", "link")
    check(console.download() == data, "the download differs from the upload")
    console.click("Overview", "link")
    console.shows(re.compile(r"Failure tolerance\s*2 regions"))
    console.click("Cut off ap-south")
    console.shows("Heal ap-south")
    console.click("Write the same key", "link")
    for region in ("us-east", "ap-south"):
        console.submit("Write", console.region(region), value=f"Hello from {region}")
    console.shows("Hello from us-east", console.region("eu-west"))
    console.audit("record")
    console.click("Overview", "link")
    console.shows("Out of sync")
    console.audit("overview")
    console.click("Heal ap-south")
    console.shows("Converged")
    console.click("Conflicts", "link")
    console.shows("Hello from us-east", console.page.locator(".bad pre"))
    console.audit("conflicts")
    console.click("Restore losing version")
    console.click("greeting", "link")
    for region in REGIONS:
        console.shows("Hello from us-east", console.region(region))
    console.finish()
    return "uploaded a file, partitioned and healed a region, and restored the losing version"


def check_sorted_sets(console, node):
    east, west, _ = map(console.region, REGIONS)
    ann = west.locator("li[data-key=ann]")
    scores = {f"player {number}": number for number in range(100)}
    request(node, "POST", "/v1/data/shop/sorted_sets/best", {"set": scores}).close()
    console.open("records", namespace="shop", tab="sorted_sets")
    console.shows(re.compile(r"best\s*100"))
    console.click("best", "link")
    console.submit("Add member", west, member="ann", score="1e3")
    console.submit("Increment", ann, amount="2.5")
    console.shows("ann1002.5 · rank 1", east)
    console.shows("101 members", east)
    console.click("Next page", "link", east)
    console.shows("player 00 · rank 101", east)
    console.audit("sorted-set")
    console.page.get_by_label("Order").select_option("ascending")
    console.shows("player 11 · rank 2", east)
    console.open("records", namespace="shop", tab="sorted_sets", key="best")
    console.submit("Edit", ann, score="98.5")
    console.shows("ann98.5 · rank 2", east)
    console.submit("Remove", ann, confirmation="ann")
    console.shows("100 members", east)
    console.submit("Delete", west, confirmation="best")
    console.shows("No members in this region", east)

    request(node, "POST", "/v1/cluster/links/eu-west/pause").close()
    request(node, "POST", "/v1/cluster/links/ap-south/pause").close()
    for region, score in (east, "111"), (west, "222"):
        console.submit("Add member", region, member="ann", score=score)
    request(node, "POST", "/v1/cluster/links/eu-west/resume").close()
    request(node, "POST", "/v1/cluster/links/ap-south/resume").close()
    console.shows("ann222", east)
    console.open("conflicts")
    expect(console.page.locator(".good pre")).to_have_text("222")
    expect(console.page.locator(".bad pre")).to_have_text("111")
    console.click("Restore losing version")
    console.click("best", "link")
    console.shows("ann111", west)


def check_ttls(console, node):
    east, west, _ = map(console.region, REGIONS)
    for tab, method, body in (
        ("registers", "PUT", "value"),
        ("counters", "POST", {"add": 1}),
        ("flags", "PUT", {"enabled": True}),
        ("sets", "POST", {"add": ["a"]}),
        ("sorted_sets", "POST", {"set": {"a": 1}}),
        ("maps", "POST", {"set": {"a": 1, "b": 2}}),
    ):
        request(node, method, f"/v1/data/shop/{tab}/brief", body).close()
        console.open("records", namespace="shop", tab=tab, key="brief")
        console.submit("Change TTL", east, ttl_seconds="3600")
        console.shows("Expires", west)
        console.submit("Change TTL", west, ttl_seconds="")
        expect(east).not_to_contain_text("Expires")
    console.submit("Increment", east.locator("li[data-key=b]"), amount="40")
    console.submit("TTL", east.locator("li[data-key=a]"), ttl_seconds="1")
    console.shows("1 fieldb42", west)


@case
def pages(sandbox):
    tables = table("backup", name="main", target=sandbox.directory / "backup", region=REGIONS[0])
    node, console = start_dev(sandbox, tables + table("sink", name="hook", url="http://127.0.0.1:1"))
    # Editors must not round numbers: pgadmin-org/pgadmin4#10074.
    big = "9007199254740993"
    for tab, button, values, expected in (
        ("counters", "Add", {"amount": big}, f"{int(big):,}"),
        ("sets", "Add member", {"member": HOSTILE}, HOSTILE),
        ("maps", "Add field", {"key": "id", "body": f"[{big},1.10]"}, f"[{big},1.10]"),
    ):
        console.open("records", namespace="shop", tab=tab, key="a/../b")
        console.submit(button, console.region("eu-west"), **values)
        console.shows(expected, console.region("us-east"))
    console.audit("map")
    check_sorted_sets(console, node)
    check_ttls(console, node)
    console.open("records", namespace="shop", tab="bounded_counters", key="tickets")
    console.submit("Create", console.region("eu-west"), value="9000", floor="-3")
    console.shows("Rights in ap-south", console.region("us-east"))
    console.submit("Add", console.region("us-east"), amount="-7766")
    console.shows("1,234", console.region("ap-south"))
    console.audit("bounded-counter")
    console.open("records", namespace="shop", tab="bounded_counters")
    console.shows("tickets", console.page.locator("table"))
    console.audit("bounded-counters")
    console.open("records", namespace="shop", tab="changes")
    console.shows("Live")
    request(node, "PUT", f"/v1/data/shop/registers/{quote(HOSTILE)}", "v").close()
    console.shows(HOSTILE)
    console.open("buckets")
    console.submit("Create bucket", bucket="photos")
    for number in range(101):
        node.s3.put_object(Bucket="photos", Key=f"2027/{number:03}.txt", Body=b"text", Tagging=f"n={number}")
    console.click("Settings", "link")
    for setting, result in (("Enable versioning", "Suspend versioning"), ("Enable search", "Disable search")):
        console.click(setting)
        console.shows(result)
    console.click("Disable read-after-create")
    console.click("Enable read-after-create")
    console.submit("Change consistency", level="Strong")
    console.shows("Strong", console.page.locator("h2", has_text="Consistency"))
    console.submit("Enable logging", target="photos", prefix="logs/", date="Event time")
    console.shows("Requests are logged to")
    console.click("Disable logging")
    console.shows("Enable logging")
    console.submit("Enable Object Lock", mode="GOVERNANCE", days="2", confirmation="photos")
    console.shows("governance retention for 2 days")
    node.s3.put_object(Bucket="photos", Key="locked.txt", Body=b"text")
    console.open("buckets", bucket="photos", key="locked.txt")
    console.submit("Set retention", date="2099-01-01", confirmation="locked.txt")
    console.shows("2099-01-01 00:00:00 UTC")
    console.click("Place legal hold")
    console.shows("Release hold")
    console.open("buckets", bucket="photos")
    console.click("Lifecycle", "link")
    console.submit("Add rule", id="logs", prefix="logs/", Expiration="30", confirmation="photos")
    console.open("buckets", bucket="photos", prefix="2027/")
    console.click("Next page", "link")
    console.shows("100.txt")
    for number, (name, params, expected) in enumerate((
        ("regions", {}, "free of"),
        ("buckets", {"bucket": "photos", "prefix": "2027/"}, "099.txt"),
        ("buckets", {"bucket": "photos", "key": "2027/001.txt"}, "Unversioned"),
        ("buckets", {"bucket": "photos", "tab": "search", "q": "tag.n=42"}, "042.txt"),
        ("buckets", {"bucket": "photos", "tab": "lifecycle"}, "After 30 days"),
        ("access", {"tab": "quotas"}, "shop"),
        ("storage", {}, "Replicated"),
        ("jobs", {}, "backup/archive"),
        ("jobs", {"tab": "backups"}, "UTC to"),
        ("jobs", {"tab": "sinks", "sink": "hook"}, "No dead letters"),
    )):
        console.open(name, **params)
        console.shows(expected)
        console.audit(f"{name}-{number}")
    console.open("buckets", bucket="photos", tab="search", q="tag.n=42")
    console.shows("042.txt")
    node.s3.put_object(Bucket="photos", Key="zipped", Body=gzip.compress(b"text"), ContentEncoding="gzip", Tagging="n=42", Metadata={"by": "=?UTF-8?B?Wm/Dqw==?="})
    console.page.get_by_role("searchbox").press("Enter")
    console.click("zipped", "link")
    for expected in ("This object is compressed", "Zoë"):
        console.shows(expected)
    console.open("buckets")
    console.click("Create bucket")
    console.page.keyboard.type("photos\n")
    console.shows("already exists")
    console.finish()
    return "the pages show real data, without script errors or serious accessibility violations"


@case
def security(sandbox):
    cluster = sandbox.cluster("production", regions=REGIONS)
    cluster.create_bucket("confidential")
    root = start_with_keys(cluster)
    url = cluster.nodes[0].url
    console = Console(sandbox, f"{url}/console")
    console.shows("Access key")
    console.audit("sign-in")
    console.page.goto(f"{url}/console/?login_error=Call+this+number")
    console.shows("The sign-in failed. Try again.")
    console.sign_in(root)
    console.open("access", tab="tenants")
    console.submit("Create tenant", tenant="acme", name="ada")
    ada = console.copy_result()
    console.click("Sign out")
    console.sign_in(ada)
    console.submit("Create bucket", bucket="files")
    console.upload({name: (HOSTILE + name).encode() for name in AWKWARD_NAMES}, "text/html")
    for name in AWKWARD_NAMES:
        console.click(name, "link")
        console.shows(HOSTILE + name, console.page.locator("pre"))
        console.submit("Share")
        check(urllib.request.urlopen(console.copy_result()).read() == console.download(), f"the link to {name} is wrong")
        console.submit("Set tag", key="note", value="javascript:alert")
        console.shows("javascript:alert")
        console.submit("Delete", confirmation=name)
    console.shows("No objects here")
    for name, tab, expected in (("buckets", "", "files"), ("jobs", "", "not available"), ("access", "audit_log", "ada"), ("access", "keys", "Revoke")):
        console.open(name, tab=tab)
        console.shows(expected, console.page.locator("main"))
        expect(console.page.locator("main")).not_to_contain_text(re.compile("confidential|root"))
    console.audit("keys")
    console.submit("Revoke", confirmation="ada")
    console.shows("Your session has ended")
    console.sign_in(root)
    cluster.nodes[2].kill()
    console.open("overview")
    console.shows("cannot reach ap-south")
    console.shows("No node responds")
    console.shows(re.compile(r"Failure tolerance\s*1 region"))
    console.shows("in 2 buckets")
    console.audit("outage")
    console.open("records", namespace="shop", key="k")
    console.submit("Write", console.region("eu-west"), value="still writable")
    console.shows("still writable", console.region("us-east"))
    console.finish()
    return "a tenant sees only its data, hostile text is inert, and a lost region is reported"


@case
def nodes(sandbox):
    cluster = sandbox.cluster("production", regions=REGIONS[:2], nodes=3, partitions=4)
    # The provider is on another site than the console, which exercises the SameSite cookies.
    provider = Mock(sandbox, host="localhost")
    request(provider, "PUT", "/users/ada", {"amr": ["otp"]}).close()
    cluster.tables = provider.tables + rule('sub = "ada"', role="admin")
    cluster.write_config()
    cluster.run("key", "init", "--dir", cluster.certificates)
    restart(cluster, cluster.nodes)
    console = Console(sandbox, f"{cluster.nodes[0].url}/console")
    # The provider's sign-in page loads its style sheet from a CDN.
    console.page.route("https://**/*", lambda route: route.fulfill(body="", content_type="text/css"))
    console.page.route("**/favicon.ico", lambda route: route.fulfill(body=""))
    console.click("Continue with mock", "link")
    console.page.locator("input[name=sub]").fill("ada")
    console.click("Authorize")
    console.shows("3 nodes")
    console.click("Regions", "link")
    remote = console.page.locator(f"div[data-key={REGIONS[1]}]")
    console.submit("Set cap", remote, mbit="200")
    console.submit("Cap: 200 Mbit/s", remote, mbit="")
    console.shows("Set cap", remote)
    console.click("Drain", within=remote)
    console.shows("Reactivate", remote)
    console.audit("nodes")
    console.click("Reactivate", within=remote)
    expect(remote).not_to_contain_text("Reactivate")
    cluster.nodes[-1].kill()
    console.shows("Unreachable", remote)
    console.finish()
    return "signed in through a provider, drained a node in another region, and saw a node fail"


@case
def placements(sandbox):
    node, console = start_dev(sandbox)
    console.click("Placements", "link")
    console.submit("Create placement", placement="eu", regions="eu-west")
    console.submit("Add region", region="ap-south")
    expect(console.page.locator("main .badge.good")).to_have_count(2, timeout=120_000)
    console.click("Buckets", "link")
    console.submit("Create bucket", bucket="scans", placement="eu")
    console.upload({"scan.txt": b"private"}, "text/plain")
    console.click("Download directory")
    console.shows("Downloaded 1 object")
    check(node.s3.get_bucket_location(Bucket="scans")["LocationConstraint"] == "eu", "the bucket is not in the placement")
    console.click("Records", "link")
    console.submit("Create namespace", namespace="patients", placement="eu")
    console.open("records", namespace="patients", key="ann")
    console.submit("Write", console.region("eu-west"), value="private")
    console.shows("private", console.region("ap-south"))
    for name, params, expected in (
        ("buckets", {}, re.compile(r"scans\s*eu")),
        ("records", {}, re.compile(r"patients\s*eu")),
        ("overview", {}, re.compile(r"Converged.*Failure tolerance1 region.*Objects1.* in 1 bucket")),
        ("conflicts", {"placement": "eu"}, "No conflicts"),
        ("jobs", {"placement": "eu", "tab": "backups"}, "No backups"),
        ("placements", {}, "2 namespaces"),
    ):
        console.open(name, **params)
        console.shows(expected)
        console.audit(f"placed-{name}")
    console.submit("Remove", console.page.locator("tr[data-key=ap-south]"), confirmation="ap-south")
    expect(console.page.locator("tr[data-key=ap-south]")).to_have_count(0, timeout=120_000)
    console.submit("Edit", transit="redirect")
    for name, params in ("records", {"namespace": "patients"}), ("buckets", {"bucket": "scans"}):
        console.open(name, **params)
        console.shows("forbids transit")
    # The policy is expected to block the redirect of the S3 request.
    console.errors = [error for error in console.errors if "connect-src 'self'" not in error]
    console.finish()
    return "created and changed a placement, and used its bucket and namespace from another region"


@case
def routing(sandbox):
    listen, status, stopped = (f"127.0.0.1:{port}" for port in free_ports(3, LAST_PORT - 500))
    tables = '\n[dns]\nzone = "atoll.example.org"\n' + "".join(table("dns.region", id=region) for region in REGIONS)
    for number, address in enumerate((status, stopped), 1):
        tables += table("dns.server", name=f"ns{number}.example.org", status=address)
    _, console = start_dev(sandbox, tables, hubs={REGIONS[2]: REGIONS[:2]})
    expect(console.page.locator(".tree .edge")).to_have_count(3)
    expect(console.page.locator(".tree .fallback")).to_have_count(1)
    console.audit("hubs")
    config = sandbox.directory / "regions.toml"
    sandbox.spawn(sandbox.options.atoll, "dns", "serve", "--config", config, "--listen", listen, "--status-listen", status)
    console.click("Regions", "link")
    console.shows("0 responses")
    console.shows("ns2.example.org: cannot reach")
    console.submit("Drain clients", confirmation=REGIONS[0])
    console.shows("Drained")
    console.audit("routing")
    console.click("Resume routing")
    expect(console.page.get_by_role("button", name="Drain clients")).to_have_count(3)
    card = console.page.locator(f"div[data-key={REGIONS[0]}]")
    with console.page.expect_response("**/v1/cluster/homes/resume") as resumed:
        console.submit("Resume homes", card, confirmation=REGIONS[0])
    check(resumed.value.status == 204, "resuming the homes failed")
    console.submit("Demote", card)
    console.shows("Does not take over automatically", card)
    console.submit("Edit forwarding", card, primary=REGIONS[1], takeover_after_ms="30000")
    console.shows(f"Forwards writes to {REGIONS[1]}. Takes over after", card)
    console.audit("secondary")
    console.submit("Promote", card)
    console.shows("Demote", card)
    console.finish()
    return "drew the hubs, changed a role, and drained a region while one name server was down"
