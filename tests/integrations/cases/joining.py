"""Tests `atoll invite` and `atoll serve --join` on machines in separate network namespaces."""

import json
import os
import signal
import subprocess
import sys

from cases.console import Console
from cases.first_start import Machine as LocalMachine, status
from cluster import Skipped, command, until
from harness import MIB, case, check, note

KEY = {"ATOLL_ACCESS_KEY": "admin", "ATOLL_SECRET_KEY": "join-secret", "ATOLL_BUCKETS": "files"}
# Increments a counter without retries until its input closes, and prints the count and the errors.
WRITER = """
import http.client, json, select, sys
connection, count, errors = http.client.HTTPConnection("127.0.0.1", 8101), 0, []
headers = {"Authorization": "Bearer admin.join-secret", "Content-Type": "application/json"}
while not select.select([sys.stdin], [], [], 0.05)[0]:
    connection.request("POST", "/v1/data/load/counters/" + sys.argv[1], '{"add": 1}', headers)
    response = connection.getresponse()
    body = response.read().decode()
    count += response.status == 200
    errors += [body] * (response.status != 200)
print(json.dumps([count, errors]))
"""


def namespace(sandbox, *unshare):
    """Creates a network namespace. Returns the ID of its process, and the command that enters it."""
    holder = sandbox.spawn(*unshare, "sh", "-c", "ip link set lo up && echo && exec sleep 3600", stdout=subprocess.PIPE)
    if not holder.stdout.readline():
        raise Skipped("cannot create a network namespace: install iproute2 and allow user namespaces")
    return holder.pid, ["nsenter", f"--target={holder.pid}", "--user", "--net", "--preserve-credentials"]


def machines(sandbox, count):
    """Returns machines that are connected to one bridge."""
    _, switch = namespace(sandbox, "unshare", "--map-root-user", "--net")
    command(*switch, *"ip link add name switch up type bridge".split())
    return [Machine(sandbox, switch, number) for number in range(1, count + 1)]


class Machine:
    """A machine that runs one node on the default ports."""

    def __init__(self, sandbox, switch, number):
        self.sandbox, self.process, self.generation = sandbox, None, 0
        self.home = sandbox.directory / f"machine{number}"
        self.home.mkdir()
        self.log = self.home / "log"
        self.env = {"HOME": str(self.home), "PATH": os.environ["PATH"], "NO_COLOR": "1"}
        self.wipe()
        pid, self.enter = namespace(sandbox, *switch, "unshare", "--net")
        command(*switch, *f"ip link add name port{number} up master switch type veth peer name eth0 netns {pid}".split())
        self.set_address(number)

    def set_address(self, number):
        script = f"ip addr flush dev eth0 && ip addr add 10.9.0.{number}/24 dev eth0 && ip link set eth0 up"
        command(*self.enter, "sh", "-c", script)

    def serve(self, *arguments, **env):
        self.kill()
        with open(self.log, "a") as log:
            self.log_start = log.tell()
            serve = [self.sandbox.options.atoll, "serve", self.dir, *arguments]
            self.process = self.sandbox.spawn(*self.enter, *serve, env=self.env | env, stdout=log, stderr=log)
        return self

    def output(self):
        return self.log.read_bytes()[self.log_start :].decode()

    def logs(self, text):
        until(f"{self.log} has {text!r}", lambda: text in self.output() or self.process.poll() is not None, 180, 0.02)
        check(text in self.output(), f"the node exited:\n{self.output()[-1500:]}")
        return self

    def started(self):
        return self.logs("Atoll is running")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def wipe(self):
        self.kill()
        self.generation += 1
        self.dir = self.home / f"node{self.generation}"

    def run(self, *arguments):
        arguments = [*self.enter, self.sandbox.options.atoll, *map(str, arguments)]
        return subprocess.run(arguments, env=self.env, cwd=self.home, capture_output=True, text=True, timeout=300)

    def cli(self, *arguments, error=None):
        result = self.run(*arguments)
        output = result.stdout + result.stderr
        passed = result.returncode and error in output if error else not result.returncode
        check(passed, f"{self.home.name}: atoll {arguments} exited with {result.returncode}:\n{output}")
        return result.stdout.strip()

    def json(self, *arguments):
        return json.loads(self.run(*arguments, "--json").stdout)

    def invite(self, region, *options):
        return self.cli("invite", "--region", region, *options)

    def rejects(self, token, error, *options):
        self.cli("serve", self.dir, "--join", token, *options, error=error)
        check(not list(self.dir.glob("*")), f"{error}: files were left in {self.dir}")

    def setting(self, key):
        settings = self.json("config", "show")["settings"]
        return next(((found["value"], found["source"]) for found in settings if found["key"] == key), None)

    def has_members(self, *names):
        """Waits until all joins have finished, and exactly these nodes have applied the configuration."""
        states = lambda: {node["node"]: node["state"] for node in self.json("config", "status")["nodes"]}
        until(f"the nodes are {names}", lambda: states() == dict.fromkeys(names, "applied"), 180, 1)
        until("the joins have finished", lambda: "joining" not in self.cli("invite", "list"), 180, 1)

    def load(self, counter):
        """Starts a writer. Returns a function that stops it and returns the number of its writes."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        writer = self.sandbox.spawn(*self.enter, sys.executable, "-c", WRITER, counter, **pipes)

        def finish():
            count, errors = json.loads(writer.communicate()[0])
            check(not errors, f"{len(errors)} writes failed: {errors[:3]}")
            return count

        return finish


def found(machine, *options):
    machine.serve("--region", "us", "--partitions", 8, *options, **KEY).started()
    (machine.home.parent / "blob").write_bytes(os.urandom(3 * MIB))
    machine.cli("object", "put", "../blob", "files/before")


def check_data(members, **counters):
    if len(members) > 1:
        until("the digests are equal", lambda: all(not member.run("digest").returncode for member in members), 120, 1)
    for member in members:
        member.cli("object", "get", "files/before", "copy")
        check((member.home / "copy").read_bytes() == (member.home.parent / "blob").read_bytes(), "the object differs")
        for counter, count in counters.items():
            check(member.cli("counter", "get", "load", counter) == str(count), f"{counter} is not {count}")


def bad_tokens(first, second, foreign):
    """Returns a token that has survived several failed attempts."""
    expired = first.invite("eu", "--ttl", "1s")
    revoked = first.json("invite", "--region", "eu")
    first.cli("invite", "revoke", revoked["id"])
    token = first.invite("eu")
    before = (first.dir / "shared.json").read_text()
    second.rejects(foreign, "another cluster")
    second.rejects(revoked["token"], "was revoked")
    for altered in "", token[:-6], token[:60] + ("B" if token[60] == "A" else "A") + token[61:]:
        second.rejects(altered, "incomplete or was altered")
    for host in "10.9.0.99", "127.0.0.1", "unknown.invalid":
        second.rejects(token, "cannot reach this node", "--advertise", host)
    for offset in -10**11, 10**5:
        second.rejects(token, "the clock of this machine", "--clock-offset-ms", offset)
    second.rejects(token, "only for region eu", "--region", "ap")
    second.rejects(token, "already has a node us-1", "--node", "us-1")
    second.rejects(expired, "expired at")
    check((first.dir / "shared.json").read_text() == before, "a rejected token changed the cluster")
    return token


@case
def join(sandbox):
    first, second, third = machines(sandbox, 3)
    foreign = first.serve("--partitions", 1).started().invite("eu")
    first.wipe()
    found(first, "--set", "audit.keep_days=11")
    token = bad_tokens(first, second, foreign)

    note("two machines use one token while the inviting node restarts")
    first.kill()
    rivals = [machine.serve("--join", token) for machine in (second, third)]
    first.serve().started()
    finish = first.load("joins")
    loser = until("one node exits", lambda: next((rival for rival in rivals if rival.process.poll()), None))
    check("already used by node eu-1" in loser.output() and not list(loser.dir.iterdir()), loser.output())
    second, third = next(rival for rival in rivals if rival is not loser), loser
    third.serve(ATOLL_JOIN=first.invite("us"))
    first.cli("object", "put", "../blob", "files/during")
    for machine in second, third:
        machine.started().cli("object", "get", "files/before", "copy")
    first.has_members("us-1", "us-2", "eu-1")
    check(second.setting("audit.keep_days") == ("11", "cluster"), "the first node's setting was not inherited")
    check_data([first, second, third], joins=(count := finish()))
    check("node.join" in "".join(path.read_text() for path in first.dir.glob("data/audit/*")), "no audit entry")

    note("restarts, settings and secrets")
    second.kill()
    second.cli("serve", second.dir, "--join", foreign, error="another cluster")
    second.cli("serve", "unused", "--join", token, error="already used by node eu-1")
    second.serve("--join", token, "--set", "audit.keep_days=5").started().logs("ignoring an override")
    second.cli("config", "set", "audit.keep_days=12")
    check(third.setting("audit.keep_days") == ("12", "cluster"), "the change was not applied")
    second.cli("config", "set", "partitions=4", error="cannot change")
    first.cli("key", "init", "--add", "--dir", first.dir / "certs")
    first.cli("config", "reload")
    first.cli("config", "share-secrets")
    check(len({(machine.dir / "certs/auth.key").read_text() for machine in (first, second, third)}) == 1, "auth.key")

    note("all machines get new addresses")
    members = {"us-1": (first, 21), "eu-1": (second, 22), "us-2": (third, 23)}
    for machine, number in members.values():
        machine.kill()
        machine.set_address(number)
    for machine, number in members.values():
        peers = [f"--peer={name}=10.9.0.{other}:7101" for name, (_, other) in members.items() if other != number]
        machine.serve("--advertise", f"10.9.0.{number}", *peers)
    published = lambda: all(f"10.9.0.{number}:" in first.run("config", "export").stdout for number in (21, 22, 23))
    until("the addresses are published", published, 120, 1)
    first.has_members(*members)

    note("removing the region and the node")
    first.cli("region", "decommission", "eu")
    second.wipe()
    first.cli("node", "remove", "us-2", "--fewer-replicas", "--force")
    third.kill()
    first.has_members("us-1")
    check_data([first], joins=count)
    return f"three machines formed two regions during {count} writes, and rejected all bad tokens"


@case
def join_faults(sandbox):
    first, second, third, fourth = machines(sandbox, 4)
    found(first)
    note("two nodes join one region at once, and one is killed repeatedly")
    tokens = [first.invite("us", "--node", name) for name in ("us-2", "us-3")]
    finish = first.load("growth")
    second.serve("--join", tokens[0])
    until("the token is consumed", lambda: "10.9.0.2" in (first.dir / "regions.toml").read_text(), pause=0.001)
    second.process.send_signal(signal.SIGSTOP)
    third.serve("--join", tokens[1]).logs("us-2 must finish joining")
    second.serve("--join", tokens[0]).logs("has admitted")
    second.serve("--join", tokens[0]).started()
    third.started().has_members("us-1", "us-2", "us-3")
    third.cli("config", "set", "audit.keep_days=3")
    count = finish()

    note("the first node is lost after creating a token")
    first.cli("node", "check", "stop", "us-1", "--wait")
    token = first.invite("eu")
    first.wipe()
    fourth.serve("--join", token).started()
    second.cli("node", "remove", "us-1")
    first.serve("--join", fourth.invite("us", "--node", "us-1")).started()
    first.has_members("us-1", "us-2", "us-3", "eu-1")

    note("a node misses a change, and returns with another address")
    third.cli("node", "check", "stop", "us-3", "--wait")
    third.kill()
    first.cli("config", "unset", "audit.keep_days")
    third.set_address(33)
    third.serve("--advertise", "10.9.0.33")
    until("the address is shared", lambda: "10.9.0.33" in (fourth.dir / "regions.toml").read_text(), 120)
    first.has_members("us-1", "us-2", "us-3", "eu-1")
    check(third.setting("audit.keep_days") is None, "the change was not applied")

    note("a region loses its disk, abandons a join, and returns behind a NAT")
    fourth.wipe()
    first.cli("region", "evict", "eu", "--force", "--yes")
    fourth.serve("--join", first.invite("ap")).logs("has admitted").wipe()
    first.cli("region", "evict", "ap", "--force", "--yes")
    token = first.invite("eu", "--behind-nat", "--secondary")
    fourth.serve("--join", token, "--advertise", "10.9.0.99").started()
    check(not (fourth.dir / "certs/ca.key").exists(), "a secondary received the CA key")
    first.has_members("us-1", "us-2", "us-3", "eu-1")
    check_data([first, second, third, fourth], growth=count)
    return "joins survived crashes, a lost first node, a new address and an eviction"


@case
def join_features(sandbox):
    everyone = first, second, third, fourth = machines(sandbox, 4)
    for machine in everyone:
        machine.cli("encryption", "new-key", "root.key")
    found(first, "--set", "encryption.key_file=../../root.key")
    first.cli("placement", "create", "home", "us", "--partitions", 2)
    first.cli("namespace", "put", "placed", "--placement", "home")
    first.cli("put", "placed", "key", "value")

    note("an abandoned join, then two regions and a node at once")
    abandoned = first.json("invite", "--region", "us", "--node", "abandoned")
    fourth.serve("--join", abandoned["token"], "--quic", 7, "--http", 8, "--s3", 9).logs("has admitted").wipe()
    first.cli("object", "put", "../blob", "files/during")
    first.cli("invite", "revoke", abandoned["id"])
    tokens = [first.invite(region) for region in ("eu", "ap", "us")]
    for machine in [machine.serve("--join", token) for machine, token in zip(everyone[1:], tokens)]:
        machine.started()
    members = "us-1", "us-2", "eu-1", "ap-1"
    first.has_members(*members)
    check(fourth.cli("get", "placed", "key") == "value", "the placed value is missing")
    check(all((machine.dir / "data/data-key").exists() for machine in everyone), "a node stores plaintext")

    note("replacing a lost disk and lost certificates")
    third.wipe()
    third.serve("--join", second.cli("invite", "--node", "ap-1")).started()
    second.kill()
    for name in "eu-1.pem", "eu-1.key", "ca.key", "auth.key":
        (second.dir / "certs" / name).unlink()
    second.serve("--join", third.cli("invite", "--node", "eu-1")).started()
    first.has_members(*members)

    note("an edited file, and a setting that needs a restart")
    with open(third.dir / "regions.toml", "a") as file:
        file.write("\n[audit]\nkeep_days = 9\n[storage]\nmemtable_bytes = '32MiB'\n")
    third.cli("config", "reload", error="was edited")
    third.cli("config", "apply", third.dir / "regions.toml", error="restart this node")
    check(fourth.setting("audit.keep_days") == ("9", "cluster"), "the change was not applied")
    check_data(everyone)
    return "nodes joined and were replaced with encryption and a placement"


@case
def join_mistakes(sandbox):
    first, second, third = (LocalMachine(sandbox, name) for name in ("first", "second", "third"))
    first.start(*first.ports, "--partitions", 2, **KEY)

    note("settings with which a node cannot connect or start")
    first.cli("config", "set", "node.quic=10.9.9.9:1", "--node", "main-1", error="could disconnect")
    good = sandbox.file("good.toml", first.cli("config", "export"))
    for key in "https.certificate", "encryption.key_file":
        result = first.run("config", "set", f"{key}=missing")
        check(result.returncode and "cannot restart" in result.stdout, result)
        first.kill()
        first.cli("serve", first.dir, error="--rescue-config")
        first.start("--rescue-config", good)
        first.cli("config", "apply", good)
        first.start()

    note("a node returns while its replacement waits for the quorum")
    second.start(*second.ports, "--join", first.cli("invite", "--region", "main").strip())
    second.banner()
    until("both nodes vote", lambda: first.cli("node", "list").count("main-1, main-2") == 2, pause=1)
    token = first.cli("invite", "--node", "main-2").strip()
    before = first.cli("config", "export")
    second.kill()
    until("the node is down", lambda: "unreachable" in first.run("config", "status").stdout, pause=1)
    with open(log := third.home / "log", "w") as file:
        serve = [sandbox.options.atoll, "serve", third.dir, *third.ports, "--join", token]
        third.process = sandbox.spawn(*serve, env=third.env, stderr=file)
    until("the replacement waits", lambda: "quorum without it" in log.read_text())
    second.start()
    until("the replacement is refused", lambda: "must be stopped first" in log.read_text())
    third.kill()
    check(first.cli("config", "export") == before, "a running node was replaced")
    first.cli("put", "shop", "a", "1")

    note("a node is not ready while it cannot create its buckets")
    second.kill()
    first.start("--buckets", "late")
    probes = f"http://127.0.0.1:{first.http}/health/ready", f"http://127.0.0.1:{first.s3_port}/minio/health/ready"
    check(all(status(probe) == 503 for probe in probes), "the node is ready without its bucket")
    second.start()
    until("the node is ready", lambda: status(probes[0]) == 200, pause=0.02)
    first.s3("admin.join-secret").head_bucket(Bucket="late")
    return "wrong settings and an unneeded replacement left the cluster usable"


@case
def console_invites(sandbox):
    first, second = LocalMachine(sandbox, "first"), LocalMachine(sandbox, "second")
    first.start(*first.ports, "--partitions", 2, "--set", "auth.anonymous=admin")
    console = Console(sandbox, f"http://127.0.0.1:{first.http}/console/")
    console.open("regions")
    for region in "unwanted", "eu":
        console.submit("Invite node", region=region)
        token = console.copy_result().split()[-1]
    console.click("Revoke")
    second.start(*second.ports, "--join", token)
    console.shows("eu-1")
    console.shows("No open invites")
    check(not console.errors, console.errors)
    return "a node joined with a token from the console"
