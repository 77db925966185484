"""Serves a storefront for each region. Starts the development cluster unless it is running."""

import argparse
import contextlib
import json
import re
import signal
import subprocess
import sys
import time
import tomllib
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
from atoll_client import AtollError
from botocore.exceptions import BotoCoreError, ClientError

from store import SignedOut, Store

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]

stores = {}
admin = httpx.Client(timeout=10)


def links(region):
    status = admin.get(f"{stores[region].endpoint}/v1/cluster/status").raise_for_status().json()
    return {peer["region"]: peer["link"] for peer in status["peers"]}


def set_links(region, action):
    """Pauses or resumes all replication to and from a region."""
    for peer in stores.keys() - {region}:
        for source, target in (region, peer), (peer, region):
            admin.post(f"{stores[source].endpoint}/v1/cluster/links/{target}/{action}").raise_for_status()


class Handler(BaseHTTPRequestHandler):
    # The value for the session cookie, if the response must change it.
    new_token = None

    def token(self):
        found = re.search(r"\bshop_session=([\w-]*)", self.headers.get("Cookie", ""))
        return found[1] if found else ""

    def shopper(self, region):
        return stores[region].authenticate(self.token())

    def route(self):
        match self.command, *self.path.partition("?")[0].split("/")[1:]:
            case "GET", "":
                return self.send(200, (HERE / "index.html").read_bytes(), "text/html; charset=utf-8")
            case "GET", "regions":
                return self.send_json(200, {region: store.endpoint for region, store in stores.items()})
            case "GET", region, "images", sku:
                return self.send(200, stores[region].image(sku), "image/svg+xml")
            case "GET", region, "view":
                shopper = None
                with contextlib.suppress(SignedOut):
                    shopper = self.shopper(region)
                return self.send_json(200, stores[region].view(shopper) | {"links": links(region)})
            case "POST", region, "sign-in", shopper:
                if not re.fullmatch("[a-z0-9]{1,32}", shopper):
                    raise ValueError("A name has 1 to 32 lowercase letters or digits.")
                self.new_token = stores[region].sign_in(shopper)
            case "POST", region, "sign-out":
                stores[region].sign_out(self.token())
                self.new_token = ""
            case "POST", region, "add", sku:
                stores[region].add(self.shopper(region), sku)
            case "POST", region, "remove", item:
                stores[region].remove(self.shopper(region), item)
            case "POST", region, "checkout", order_id:
                stores[region].checkout(self.shopper(region), order_id, region)
            case "POST", region, "links", "pause" | "resume" as action:
                set_links(region, action)
            case _:
                raise KeyError(self.path)
        self.send_json(200, {})

    def do_GET(self):
        try:
            self.route()
        except SignedOut:
            self.send_json(401, {"error": "Sign in first."})
        except KeyError:
            self.send_json(404, {"error": "Not found."})
        except ValueError as error:
            self.send_json(400, {"error": str(error)})
        except (AtollError, httpx.HTTPError, BotoCoreError, ClientError) as error:
            self.send_json(503, {"error": str(error)})

    def do_POST(self):
        if self.headers.get("Sec-Fetch-Site", "same-origin") != "same-origin":
            return self.send_json(403, {"error": "Cross-site requests are not allowed."})
        self.do_GET()

    def send_json(self, status, value):
        self.send(status, json.dumps(value).encode(), "application/json")

    def send(self, status, body, content_type):
        with contextlib.suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Content-Type", content_type)
            if self.new_token is not None:
                self.send_header("Set-Cookie", f"shop_session={self.new_token}; Path=/; HttpOnly; SameSite=Lax")
            self.end_headers()
            self.wfile.write(body)

    def log_request(self, *_):
        pass


def is_cluster_ready():
    with contextlib.suppress(httpx.HTTPError):
        return all(admin.get(f"{store.endpoint}/health/ready").is_success for store in stores.values())


def start_cluster(options, cleanup):
    program = [options.atoll, "dev"] if options.atoll else [ROOT / "scripts/dev"]
    arguments = ["--config", options.config.resolve(), "--data", options.data.resolve()]
    cluster = cleanup.enter_context(subprocess.Popen(program + arguments))
    # Ctrl-C also reaches the cluster, and a second signal would abort its graceful shutdown.
    cleanup.push(lambda kind, *_: None if kind is KeyboardInterrupt else cluster.terminate())
    while not is_cluster_ready():
        if cluster.poll() is not None:
            sys.exit("the cluster did not start")
        time.sleep(0.5)


def main():
    parser = argparse.ArgumentParser(prog="examples/shop/run", description=__doc__)
    parser.add_argument("--port", type=int, default=8200, help="port of the shop (default: 8200)")
    parser.add_argument("--config", type=Path, default=ROOT / "regions.toml", help="cluster configuration")
    parser.add_argument("--data", type=Path, default=ROOT / ".atoll", help="data directory of the cluster")
    parser.add_argument("--atoll", help="binary to run (default: build it with scripts/dev)")
    parser.add_argument("--session-seconds", type=int, default=1800, help="idle timeout (default: 1800)")
    options = parser.parse_args()
    for region in tomllib.loads(options.config.read_text())["region"]:
        node = region["node"][0]
        stores[region["id"]] = Store(f"http://{node['http']}", f"http://{node['s3']}", options.session_seconds)

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as cleanup:
        server = cleanup.enter_context(ThreadingHTTPServer(("127.0.0.1", options.port), Handler))
        if not is_cluster_ready():
            start_cluster(options, cleanup)
        next(iter(stores.values())).seed()
        print(
            f"\nThe shop is open at http://127.0.0.1:{server.server_port}/ (press Ctrl-C to stop)", flush=True
        )
        server.serve_forever()


if __name__ == "__main__":
    main()
