"""Tests `atoll serve DIR`: the first start, later starts, crashes and disaster recovery."""

import json
import os
import random
import re
import shutil
import socket
import ssl
import subprocess
import time
import urllib.error
import urllib.request

from botocore.exceptions import ClientError

from cluster import FIRST_PORT, LAST_PORT, client, free_ports, until
from harness import case, check, note


class Machine:
    """A user with an empty home directory, who runs one node."""

    def __init__(self, sandbox, name):
        self.sandbox = sandbox
        self.home = sandbox.directory / name
        self.home.mkdir()
        self.dir = self.home / "node"
        self.env = {"HOME": str(self.home)}
        self.http, self.s3_port, quic = free_ports(3, random.randrange(FIRST_PORT, LAST_PORT - 1000))
        self.ports = ["--http", self.http, "--s3", self.s3_port, "--quic", quic]
        self.process = None

    def spawn(self, *arguments, **env):
        with open(self.home / "banner", "w") as banner:
            return self.sandbox.spawn(
                self.sandbox.options.atoll, "serve", self.dir, *arguments, env=self.env | env, stdout=banner
            )

    def start(self, *arguments, **env):
        """Restarts the node, and returns as soon as it responds to any request."""
        self.kill()
        self.process = self.spawn(*arguments, **env)
        live = f"http://127.0.0.1:{self.http}/health/live"
        until("the node responds", lambda: self.process.poll() is not None or status(live), pause=0.01)
        check(self.process.poll() is None, "the node exited")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def banner(self):
        return until("the banner is printed", (self.home / "banner").read_text)

    def run(self, *arguments):
        # ATOLL_DIR keeps the test independent of other servers on the default port.
        env = self.env if arguments[0] == "serve" else self.env | {"ATOLL_DIR": str(self.dir)}
        return subprocess.run(
            [self.sandbox.options.atoll, *map(str, arguments)],
            env=env, cwd=self.home, capture_output=True, text=True, timeout=300,
        )

    def cli(self, *arguments, error=None):
        """Runs a command without credentials. With `error`, expects a failure with that text."""
        result = self.run(*arguments)
        passed = result.returncode and error in result.stderr if error else not result.returncode
        check(passed, f"atoll {arguments} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
        return result.stdout

    def s3(self, key):
        return client(f"http://127.0.0.1:{self.s3_port}", 1, key)

    def accepts(self, key):
        try:
            return bool(self.s3(key).list_buckets())
        except ClientError as error:
            check(error.response["ResponseMetadata"]["HTTPStatusCode"] == 403, error)
            return False

    def settings(self):
        shown = json.loads(self.cli("config", "show", "--json"))["settings"]
        return {setting["key"]: (setting["value"], setting["source"]) for setting in shown}


def status(url, ca=None):
    context = ca and ssl.create_default_context(cafile=ca)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        return opener.open(url, timeout=60).status
    except urllib.error.HTTPError as error:
        return error.code


def defaults(machine):
    (machine.dir / "lost+found").mkdir(parents=True)
    machine.start(*machine.ports)
    key = ".".join(re.findall(r"(?:Access|Secret) key +(\S+)", machine.banner()))
    machine.s3(key).create_bucket(Bucket="photos")
    machine.s3(key).put_object(Bucket="photos", Key="a", Body=b"first")
    machine.cli("status")
    machine.cli("audit", "verify")
    advertised, _ = machine.settings()["node.http"]
    check(status(f"https://{advertised}/v1/data", machine.dir / "certs/ca.pem") == 401, "anonymous access")
    if not advertised.startswith("127."):
        check(status(f"http://{advertised}/health/live") == 400, "plain HTTP is served to the network")
    shared = [path for path in machine.dir.rglob("*") if path.stat().st_mode & 0o077]
    check(shared in ([], [machine.dir / "lost+found"]), f"other users can access {shared}")

    machine.start("--set", "http.drain_ms=1s", ATOLL_HTTP__DRAIN_MS="9s", ATOLL_STORAGE__MEMTABLE_BYTES="32MiB")
    check(machine.cli("object", "get", "photos/a", "-") == "first", "the object is lost")
    check(key.split(".")[1] not in machine.banner(), "the secret is printed again")
    settings = machine.settings()
    check(settings["http.drain_ms"] == ("1s", "--set"), settings)
    check(settings["storage.memtable_bytes"] == ("32MiB", "ATOLL_STORAGE__MEMTABLE_BYTES"), settings)
    with open(machine.dir / "regions.toml", "a") as file:
        file.write("[audit]\nkeep_days = 'long'\n")
    machine.cli("config", "check", error="audit.keep_days")
    machine.cli("config", "reload", error="audit.keep_days")


def chosen_keys(machine):
    secret = machine.sandbox.file("secret", "s3cr.et/with+signs\n")
    machine.start(*machine.ports, ATOLL_ACCESS_KEY="first", ATOLL_SECRET_KEY_FILE=secret, ATOLL_BUCKETS="one, two")
    machine.s3("first.s3cr.et/with+signs").put_object(Bucket="two", Key="a", Body=b"a")
    machine.start(ATOLL_ACCESS_KEY="second", ATOLL_SECRET_KEY="second-secret", ATOLL_BUCKETS="two:public,three")
    machine.s3("second.second-secret").put_object(Bucket="three", Key="a", Body=b"a")
    check(status(f"http://127.0.0.1:{machine.s3_port}/two/a") == 200, "the bucket is not public")
    check(not machine.accepts("first.s3cr.et/with+signs"), "the replaced key still works")
    machine.start(ATOLL_ACCESS_KEY="first", ATOLL_SECRET_KEY="third-secret")
    check(machine.accepts("first.third-secret"), "an earlier ID cannot be used again")
    machine.cli("key", "revoke", "first")
    machine.start(ATOLL_ACCESS_KEY="first", ATOLL_SECRET_KEY="third-secret")
    check(not machine.accepts("first.third-secret"), "a restart undid a revocation")


def mistakes(machine):
    serve = ["serve", machine.dir, *machine.ports]
    machine.cli("serve", error="atoll serve DIR")
    for name, error in [(".minio.sys", "atoll import"), ("db", "--data"), ("certs", "empty or new")]:
        (machine.dir / name).mkdir(parents=True)
        machine.cli(*serve, error=error)
        check(os.listdir(machine.dir) == [name], "a foreign directory was changed")
        shutil.rmtree(machine.dir)
    with socket.create_server(("", machine.s3_port)):
        machine.cli(*serve, error="--s3")
    machine.cli(*serve, "--access-key", "admin", error="ATOLL_SECRET_KEY")
    machine.cli(*serve, "--set", "partitions=8", error="--partitions")
    machine.cli(*serve, "--region", "typo", "--set", "http.drian_ms=1", error="drain_ms")
    machine.start(*machine.ports, "--region", "eu")
    machine.kill()
    machine.cli(*serve, "--region", "us", error="cannot change")


def crashes(machine):
    for name in ["first-start", "certs/ca.key", "certs/auth.key", "node.toml", "first-key", "data/db", "data/audit"]:
        machine.kill()
        shutil.rmtree(machine.dir, ignore_errors=True)
        machine.process = machine.spawn(*machine.ports)
        until(name, lambda: (machine.dir / name).exists() or (machine.dir / "data/audit").exists(), pause=0.0002)
        machine.start(*machine.ports)
        check(machine.accepts((machine.dir / "first-key").read_text().strip()), f"no key after a crash at {name}")
        check(len(json.loads(machine.cli("key", "list", "--json"))["keys"]) == 1, "there is an unknown key")


def concurrent_starts(machine):
    processes = [machine.spawn(*machine.ports) for _ in range(4)]
    until("one process remains", lambda: sum(process.poll() is None for process in processes) <= 1)
    (machine.process,) = [process for process in processes if process.poll() is None]
    machine.banner()
    machine.cli("put", "shop", "a", "1")


def disaster(machine):
    key_file = machine.sandbox.file("backup.key", os.urandom(32).hex())
    root_key = machine.home / "root.key"
    machine.cli("encryption", "new-key", root_key)
    env = {"ATOLL_ACCESS_KEY": "admin", "ATOLL_SECRET_KEY": "admin-secret", "ATOLL_BUCKETS": "photos"}
    machine.start(
        *machine.ports, "--set", f"backup.main.target={machine.home}/backup", ATOLL_BACKUP__MAIN__REGION="main",
        ATOLL_BACKUP__MAIN__KEY_FILE=key_file, ATOLL_ENCRYPTION__KEY_FILE=root_key, **env,
    )
    machine.s3("admin.admin-secret").put_object(Bucket="photos", Key="a", Body=b"kept")
    machine.cli("backup", "create")
    machine.cli("backup", "secrets", "save", "recovery.json")
    machine.kill()
    machine.cli("verify", "--data", machine.dir)
    shutil.rmtree(machine.dir)
    key_file.unlink()
    root_key.unlink()

    machine.cli("backup", "secrets", "unpack", "recovery.json", "--dir", machine.dir)
    started = time.monotonic()
    machine.start("--node", "main-1", "--advertise", "127.0.0.9", **env)
    check(time.monotonic() - started < 20, "the start waited for buckets that need the restore")
    machine.cli("backup", "restore", "--all")
    found = machine.s3("admin.admin-secret").get_object(Bucket="photos", Key="a")["Body"].read()
    check(found == b"kept", "the object is lost")
    machine.start(**env)
    machine.cli("backup", "create", "main", "--endpoint", f"https://127.0.0.9:{machine.http}")
    machine.cli("invite", "--region", "eu")


@case
def first_start(sandbox):
    for scenario in [defaults, chosen_keys, mistakes, crashes, concurrent_starts, disaster]:
        note(scenario.__name__)
        machine = Machine(sandbox, scenario.__name__)
        scenario(machine)
        machine.kill()
    return "a directory survives crashes, mistakes and a disaster"
