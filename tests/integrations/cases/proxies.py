"""The nginx and Caddy examples in deploy/, with only their names, ports and paths replaced."""

import gzip
import io
import os
import re
import socket
import ssl
import types
from pathlib import Path
from unittest import mock
from urllib.parse import quote

import boto3
import httpx
from botocore.config import Config
from cluster import until
from harness import MIB, case, check, cli, note
from servers import reserve_port
from cases.console import Console, start_with_keys
from cases.sso import Mock

DEPLOY = Path(__file__).parents[3] / "deploy"
# Chromium resolves subdomains of localhost by itself, and the CLI needs a name in /etc/hosts.
NAMES = {"admin.example.org": "localhost", "s3.example.org": "s3.test.localhost", "sites.example.net": "sites.localhost"}
ODD_KEYS = ("a b+c&d=e?#.txt", "50%25%", "a//b/", "/leading", "a/./b/../c", "про/😀", "a\\b;c:*'(d)[e]|^", "é" * 500)


def adapt(path, cluster):
    """Returns the text of an example for the test's node."""
    port = cluster.nodes[0].port
    text = (DEPLOY / path).read_text()
    replacements = NAMES | {
        ":8101": f":{port}",
        ":9101": f":{port + 1}",
        "/etc/ssl/atoll/fullchain.pem": f"{cluster.certificates}/https.pem",
        "/etc/ssl/atoll/key.pem": f"{cluster.certificates}/https.key",
    }
    for old, new in replacements.items():
        text = text.replace(old, new)
    return text


def start_nginx(sandbox, cluster, port):
    example = adapt("nginx/atoll.conf", cluster).replace("listen 443", f"listen 127.0.0.1:{port}")
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    main = f"daemon off; master_process off; pid pid; events {{}}\nhttp {{ access_log off; gzip on; {paths}\n{example}}}"
    sandbox.spawn("nginx", "-e", "stderr", "-p", sandbox.directory, "-c", sandbox.file("nginx.conf", main))


def start_caddy(sandbox, cluster, port):
    options = f"{{\nadmin off\nauto_https disable_redirects\ndefault_bind 127.0.0.1\nhttps_port {port}\n}}\n"
    config = sandbox.file("Caddyfile", options + adapt("caddy/Caddyfile", cluster))
    home = dict.fromkeys(("XDG_DATA_HOME", "XDG_CONFIG_HOME"), str(sandbox.directory))
    sandbox.spawn("caddy", "run", "--config", config, "--adapter", "caddyfile", env=os.environ | home)


def objects(s3, http):
    # minio/minio#20765 and #7736: signatures fail if a proxy drops the port or turns HEAD into GET.
    metadata = {"under_score": "1", "with.dot": "a  b"} | {f"name-{number}": "v" * 20 for number in range(60)}
    for key in ODD_KEYS:
        s3.put_object(Bucket="photos", Key=key, Body=key.encode(), Metadata=metadata)
        found = s3.head_object(Bucket="photos", Key=key)["Metadata"]
        check({name.lower(): value for name, value in found.items()} == metadata, f"the metadata of {key!r} changed")
        check(s3.get_object(Bucket="photos", Key=key)["Body"].read() == key.encode(), f"{key!r} changed")
    listed = {entry["Key"] for entry in s3.list_objects_v2(Bucket="photos")["Contents"]}
    check(listed >= set(ODD_KEYS), f"keys were normalized: {listed}")
    link = s3.generate_presigned_url("put_object", {"Bucket": "photos", "Key": "empty"})
    http.put(link).raise_for_status()
    compressed = gzip.compress(b"text" * 1000)
    s3.put_object(Bucket="photos", Key="gzip", Body=compressed, ContentEncoding="gzip")
    link = s3.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "gzip"})
    response = http.send(httpx.Request("GET", link), stream=True)
    check(b"".join(response.iter_raw()) == compressed, "the proxy decompressed an object")


def large_uploads(s3):
    data = os.urandom(40 * MIB)
    s3.put_object(Bucket="photos", Key="single", Body=data)
    s3.upload_fileobj(io.BytesIO(data), "photos", "parts")
    for key in ("single", "parts"):
        check(s3.get_object(Bucket="photos", Key=key)["Body"].read() == data, f"{key} changed")


def records(http, url, key):
    headers = {"Authorization": f"Bearer {key}"}
    with http.stream("GET", f"{url}/v1/data/shop/changes", headers=headers | {"Accept": "text/event-stream"}) as feed:
        lines = feed.raise_for_status().iter_lines()
        for name in ("a//b", "c/../d %"):
            http.put(f"{url}/v1/data/shop/registers/{quote(name, safe='')}", content=b"v", headers=headers).raise_for_status()
            check(any(name in line for line in lines), f"the feed did not deliver {name}")


def single_sign_on(http, url, provider):
    started = http.get(f"{url}/v1/auth/login", params={"provider": "mock", "return_to": "/console/#/jobs"})
    callback = provider.approve(started.headers["Location"])
    check(callback.startswith(f"{url}/v1/auth/callback"), f"the redirect URI is {callback}")
    check(http.get(callback).headers["Location"] == "/atoll/console/#/jobs", "the sign-in left the prefix")
    http.get(f"{url}/v1/auth/session").raise_for_status()
    session = f"atoll_session={http.cookies['atoll_session']}"
    planted = http.get(f"{url}/v1/data", headers={"Cookie": f"{session}; {session}"})
    check(planted.status_code == 401, "a second session cookie was accepted")
    check(http.get(callback).headers["Location"].startswith("/atoll/console/?login_error"), "the error left the prefix")


def browser(sandbox, node, urls, key):
    # minio/object-browser#2775 and #2766: requests leave the prefix, and links point at 127.0.0.1.
    console = Console(sandbox, urls["http"].removesuffix("atoll"), ignore_https_errors=True)
    console.url = f"{urls['http']}/console/"
    console.sign_in(key)
    console.open("buckets", bucket="photos")
    data = os.urandom(9 * MIB)
    console.upload({"from browser": data}, "application/octet-stream")
    console.open("buckets", bucket="photos", key="from browser")
    check(console.download() == data, "the download differs")
    console.click("Sign out")
    console.shows("Secret key")
    check(console.page.url == console.url and not console.page.context.cookies(), "signing out failed")
    # minio/minio#13859: a public URL must not break the sign-in at the node's own address.
    console.page.goto(node.url)
    console.sign_in(key)
    console.finish()


def behind(sandbox, start_proxy):
    resolve = socket.getaddrinfo

    def resolve_locally(host, *arguments, **options):
        return resolve("127.0.0.1" if str(host).endswith(".localhost") else host, *arguments, **options)

    sandbox.enter_context(mock.patch("socket.getaddrinfo", resolve_locally))
    port, provider = reserve_port(sandbox), Mock(sandbox)
    cluster = sandbox.cluster("proxied", partitions=2)
    node, ca = cluster.nodes[0], str(cluster.certificates / "ca.pem")
    settings = "\n".join(re.findall(r"(?m)^#   (.*)", adapt("nginx/atoll.conf", cluster))).replace("localhost", f"localhost:{port}")
    urls = dict(re.findall(r'(\w+) = "(.*)"', settings))
    cluster.tables = f"\n{settings}\n{provider.tables}"
    cluster.write_config()
    key = start_with_keys(cluster)
    cluster.run("certs", "https", "--dir", cluster.certificates, "--host", "localhost,s3.test.localhost,*.s3.test.localhost,*.sites.localhost")
    start_proxy(sandbox, cluster, port)
    until("the proxy listens", lambda: socket.create_connection(("127.0.0.1", port)).close() is None, 30)
    http = sandbox.enter_context(httpx.Client(verify=ssl.create_default_context(cafile=ca), timeout=30, trust_env=False))
    proxied = types.SimpleNamespace(url=urls["http"], process=node.process)
    operator = ("--auth-key", cluster.certificates / "auth.key", "--ca", ca)
    cli(proxied, "bucket", "create", "photos", *operator)
    for style in ("path", "virtual"):
        note(f"{style} addressing")
        config = Config(s3={"addressing_style": style}, retries={"total_max_attempts": 1}, proxies={})
        s3 = boto3.Session(*key.split(".", 1)).client("s3", endpoint_url=urls["s3"], verify=ca, config=config)
        objects(s3, http)
    large_uploads(s3)
    shared = {"bucket": "photos", "key": ODD_KEYS[0], "seconds": 600}
    link = http.post(f"{urls['http']}/v1/auth/presign", json=shared, headers={"Authorization": f"Bearer {key}"}).json()["url"]
    check(link.startswith(urls["s3"]) and http.get(link).text == ODD_KEYS[0], f"the link {link} does not work")
    s3.put_object(Bucket="photos", Key="docs/index.html", Body=b"docs")
    site = re.search(r"https://\S+", cli(proxied, "bucket", "website", "photos", "--public", *operator))[0]
    check(http.get(f"{site}docs", follow_redirects=True).text == "docs", f"{site} is not served")
    note("feeds, single sign-on and the console")
    records(http, urls["http"], key)
    single_sign_on(http, urls["http"], provider)
    browser(sandbox, node, urls, key)
    return "signatures, odd keys, large uploads, links, feeds, sign-in and websites work through the proxy"


@case
def nginx(sandbox):
    return behind(sandbox, start_nginx)


@case
def caddy(sandbox):
    return behind(sandbox, start_caddy)
