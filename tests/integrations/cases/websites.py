"""Static websites and host names, in a three-node region and a single-node region."""

import http.client
import json
import os
import re
from unittest import mock

from cluster import client
from harness import MIB, case, check, cli, cli_json, note
from cases.access_logs import wait_for
from cases.console import Console
from cases.placement import check_s3_error

TABLES = """
[auth]
anonymous = "admin"
[website_domains]
"www.acme.test" = "acme/site"
"""
PAGES = {
    "index.html": "<link rel=stylesheet href=style.css><script type=module src=app.js></script>home",
    "app.js": "localStorage.visited = 'yes'; document.body.append(' scripted')",
    "style.css": "body { color: rgb(1, 2, 3) }",
    "404.html": "not here",
    "docs/index.html": "docs",
    "é +%/index.html": "odd",
    "private/index.html": "SECRET",
}


def visit(node, host, path, status, body=None, method="GET", headers=(), port=None, **expected):
    """Sends one request, checks the response, and returns its headers."""
    connection = http.client.HTTPConnection("127.0.0.1", port or node.port + 1, timeout=30)
    connection.request(method, path, headers={"Host": host, **dict(headers)})
    response = connection.getresponse()
    data = response.read()
    connection.close()
    found = {name: response.headers[name.replace("_", "-")] for name in expected}
    is_expected = response.status == status and found == expected and (body or b"") in data and b"SECRET" not in data
    check(is_expected, f"{method} {host}{path} on {node.name}: {response.status} {found} {data[:400]}")
    return response.headers


def publish(s3, bucket, text, **options):
    s3.create_bucket(Bucket=bucket, **options)
    s3.put_object(Bucket=bucket, Key="index.html", Body=text, ContentType="text/html")
    s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration={"IndexDocument": {"Suffix": "index.html"}})
    grant = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": [grant]}))


def documents(node, get):
    # gatsby-uc/gatsby-plugin-s3#51: a directory redirect must keep the query.
    get("/docs?utm=a%20b", 302, location="/docs/?utm=a%20b")
    get("/%C3%A9%20+%25", 302, location="/%C3%A9%20%2B%25/")
    get("/%C3%A9%20%2B%25/", 200, b"odd")
    # ceph/ceph#32721: a directory marker must not hide the index document.
    node.s3.put_object(Bucket="site", Key="docs/")
    etag = get("/docs/", 200, b"docs", content_security_policy=None)["ETag"]
    get("/docs/", 200, method="HEAD", content_length="4")
    get("/docs/", 304, headers={"If-None-Match": etag}, etag=etag)
    get("/docs/", 412, headers={"If-Match": '"other"'})
    get("/docs/", 206, b"oc", headers={"Range": "bytes=1-2"}, content_range="bytes 1-2/4")
    get("/docs/", 200, b"docs", headers={"Range": "bytes=1-2", "If-Range": '"other"'})
    get("/docs/", 416, headers={"Range": "bytes=9-"}, content_range="bytes */4")
    get("/missing", 404, b"not here", headers={"Range": "bytes=0-1", "If-None-Match": "*"}, etag=None)
    get("/missing/", 404, method="HEAD", content_length="8")
    get("/" + "k" * 1024, 404, b"not here")
    get("/minio/health/live", 404, b"not here")
    video = os.urandom(6 * MIB)
    node.s3.put_object(Bucket="site", Key="video", Body=video)
    get("/video", 200, video)
    node.s3.put_bucket_cors(Bucket="site", CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["https://a.test"], "AllowedMethods": ["GET"]}]})
    for method in ("OPTIONS", "GET"):
        headers = {"Origin": "https://a.test", "Access-Control-Request-Method": "GET"}
        get("/docs/", 200, method=method, headers=headers, access_control_allow_origin="https://a.test")
    get("/", 200, headers={"Origin": "https://b.test"}, access_control_allow_origin=None)


def redirects(node, get):
    node.s3.put_object(Bucket="site", Key="moved", WebsiteRedirectLocation="/docs/")
    for headers in ({}, {"Range": "bytes=0-9"}, {"If-None-Match": "*"}):
        get("/moved", 301, headers=headers, location="/docs/")
    index = {"IndexDocument": {"Suffix": "index.html"}}
    rules = [
        {"Condition": {"KeyPrefixEquals": "old/"}, "Redirect": {"ReplaceKeyPrefixWith": "", "HttpRedirectCode": "308"}},
        {"Condition": {"KeyPrefixEquals": "app/", "HttpErrorCodeReturnedEquals": "404"}, "Redirect": {"ReplaceKeyPrefixWith": "#!/"}},
    ]
    cli(node, "bucket", "website", "site", "--redirect-to", "https://new.test/")
    get("/a%20b?c", 301, location="https://new.test/a%20b?c")
    node.s3.put_bucket_website(Bucket="site", WebsiteConfiguration=index | {"RoutingRules": rules})
    cli(node, "bucket", "website", "site", "--error", "404.html")
    get("/old/a%0D%0Ab", 308, location="http://site.web.localhost/a%0D%0Ab")
    # ceph/s3-tests#212: the location must not include the index document.
    get("/app/cart/", 301, headers={"X-Forwarded-Proto": "https"}, location="https://site.web.localhost/#!/cart/")
    for code, invalid in (
        ("InvalidArgument", {"IndexDocument": {"Suffix": "a/b"}}),
        ("InvalidArgument", index | {"RedirectAllRequestsTo": {"HostName": "a"}}),
        ("InvalidRequest", index | {"RoutingRules": rules * 26}),
        ("InvalidRequest", index | {"RoutingRules": [{"Redirect": {"HostName": "a", "HttpRedirectCode": "200"}}]}),
    ):
        check_s3_error(code, node.s3.put_bucket_website, Bucket="site", WebsiteConfiguration=invalid)


def privacy(node, get):
    s3 = node.s3
    policy = json.loads(s3.get_bucket_policy(Bucket="site")["Policy"])
    policy["Statement"].append({"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/private/*"})
    s3.put_bucket_policy(Bucket="site", Policy=json.dumps(policy))
    for path, status in (("/private/", 403), ("/%70rivate%2Findex.html", 403), ("/private", 404), ("/docs/../private/", 404)):
        get(path, status, b"not here")
    version = s3.put_object(Bucket="site", Key="draft", Body=b"SECRET")["VersionId"]
    s3.delete_object(Bucket="site", Key="draft")
    get(f"/draft?versionId={version}", 404)
    get("/?list-type=2&policy&response-expires=0", 200, b"home", expires=None)
    get("/index.html", 405, method="DELETE")
    cli(node, "bucket", "website", "site", "--error", "private/index.html")
    get("/missing", 404, b"NoSuchKey")
    s3.put_public_access_block(Bucket="site", PublicAccessBlockConfiguration={"RestrictPublicBuckets": True})
    get("/", 403)
    s3.delete_public_access_block(Bucket="site")
    for name in ("logs", "absent", "in_valid"):
        visit(node, f"{name}.web.localhost", "/site/index.html", 404, b"NoSuchWebsiteConfiguration")


def host_names(node, tenant):
    publish(tenant, "site", b"of acme")
    publish(tenant, "storage.test", b"hijacked")
    publish(node.s3, "www.example.test", b"custom")
    node.s3.create_bucket(Bucket="minio")
    visit(node, "site.acme.web.localhost", "/", 200, b"of acme")
    visit(node, "WWW.acme.test.:80", "/", 200, b"of acme")
    visit(node, "www.example.test", "/", 200, b"custom")
    for host in ("storage.test", "minio:9000", "minio.default.svc.cluster.local"):
        visit(node, host, "/site/docs/index.html", 200, b"docs", content_security_policy="sandbox allow-scripts")
    for host in ("site.s3.unknown.test", "site.minio:9000", "site.localhost"):
        visit(node, host, "/minio/misplaced", 400, b"public_url.s3", method="PUT")
    visit(node, "minio.example.test", "/minio/misplaced", 400, b"public_url.s3", method="PUT")
    check("Contents" not in node.s3.list_objects_v2(Bucket="minio"), "a virtual-hosted request wrote to the wrong bucket")


def browser(sandbox, node, url):
    console = Console(sandbox, f"http://localhost:{node.port}/console/")
    console.open("buckets", bucket="minio", tab="settings")
    node.s3.put_object(Bucket="minio", Key="start.html", Body=b"from the console")
    console.submit("Enable website", index="start.html", access="public")
    console.shows(f"http://minio.web.localhost:{node.port + 1}/")
    console.audit("website")
    visit(node, "minio.web.localhost", "/", 200, b"from the console")
    console.submit("Disable website", confirmation="minio")
    check_s3_error("NoSuchBucketPolicy", node.s3.get_bucket_policy, Bucket="minio")
    page = console.page
    page.goto(url)
    console.shows("home scripted")
    check(page.evaluate("getComputedStyle(document.body).color") == "rgb(1, 2, 3)", "the style sheet was not applied")
    console.finish()
    page.evaluate("document.cookie = 'planted=1; Domain=localhost'")
    check(not page.context.cookies(console.url), "the website set a cookie for the console")
    check(page.goto(f"http://site.web.localhost:{node.port}/console/").status == 403, "the console shares a host with a website")


def placements(cluster, tenant):
    outsider, member = cluster.nodes[0], cluster.nodes[-1]
    cli(outsider, "placement", "create", "eu", member.region, "--partitions", 2)
    placed = {"CreateBucketConfiguration": {"LocationConstraint": "eu"}}
    publish(tenant, "placed", b"in the EU", **placed)
    publish(outsider.s3, "eu.example.test", b"in the EU", **placed)
    for node in (outsider, member):
        for host in ("placed.acme.web.localhost", "eu.example.test"):
            visit(node, host, "/", 200, b"in the EU", content_security_policy=None)
            visit(node, host, "/", 206, headers={"Range": "bytes=0-1"})
            visit(node, host, "/site/index.html", 404, b"NoSuchKey")
    cli(outsider, "placement", "set", "eu", "--transit", "redirect")
    visit(outsider, "placed.acme.web.localhost", "/", 421)
    region = f'id = "{member.region}"\n'
    urls = 'public_url = { website = "https://web.eu.test", s3 = "https://s3.eu.test" }\n'
    cluster.config.write_text(cluster.config.read_text().replace(region, region + urls))
    cli(outsider, "config", "reload")
    visit(outsider, "placed.acme.web.localhost", "/a?b", 307, location="https://placed.acme.web.eu.test/a?b")
    visit(outsider, "localhost", "/eu.example.test/a", 307, location="https://s3.eu.test/eu.example.test/a")


@case
def websites(sandbox):
    def prepare(cluster):
        del cluster.nodes[4:]
        cluster.objects += ", access_log_interval_ms = 500"
        cluster.certificates.mkdir(mode=0o700)
        cluster.run("key", "init", "--dir", cluster.certificates)

    def create_key(*arguments):
        created = cli(node, "key", "create", *arguments, "--role", "admin", "--wait", "--auth-key", cluster.certificates / "auth.key")
        return re.search(r"\w+\.[\w-]{30,}", created)[0]

    def get(*arguments, **options):
        return visit(cluster.nodes[1], "site.web.localhost", *arguments, **options)

    cluster = sandbox.cluster("websites", TABLES, ("us-east", "eu-west"), 3, 4, prepare=prepare)
    node = cluster.nodes[0]
    key = create_key("root")
    tenant = client(node.s3_url, 3, create_key("acme", "--tenant", "acme"))
    sandbox.enter_context(mock.patch.dict(os.environ, ATOLL_KEY=key))
    node.s3 = client(node.s3_url, 3, key)
    cluster.create_bucket("site", versions=True)
    cluster.create_bucket("logs")
    for name, text in PAGES.items():
        (sandbox.directory / "public" / name).parent.mkdir(parents=True, exist_ok=True)
        sandbox.file(f"public/{name}", text)
    cli(node, "object", "put", sandbox.directory / "public", "site/", "--recursive")
    cli(node, "bucket", "logging", "site", "--target", "logs", "--grant")
    get("/", 404)
    check("private" in cli(node, "bucket", "website", "site", "--error", "404.html"), "no note about the private bucket")
    # The role of anonymous clients does not apply to websites.
    get("/", 403, b"AccessDenied")
    url = cli_json(node, "bucket", "website", "site", "--public")["website"]["url"]
    for step in (documents, redirects, privacy):
        note(step.__name__)
        step(node, get)
    cluster.converge()
    visit(cluster.nodes[-1], "site.web.localhost", "/", 200, b"home")
    wait_for(node.s3, "logs", operation="WEBSITE.GET.OBJECT", key="video", status="200", sent=str(6 * MIB))
    visit(cluster.nodes[1], "localhost", "/metrics", 200, b'route="website"', port=cluster.nodes[1].port)
    host_names(node, tenant)
    note("browser")
    browser(sandbox, node, url)
    cli(node, "bucket", "website", "site", "--disable")
    get("/", 404)
    check("Allow" not in node.s3.get_bucket_policy(Bucket="site")["Policy"], "the bucket is still public")
    note("placements")
    placements(cluster, tenant)
    return "pages, redirects and custom domains work in all regions, and only public objects are served"
