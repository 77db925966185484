"""Gives the client libraries a common interface for clients.py, and injects network faults.

Calls and results are JSON values, in which bytes are Latin-1 text. The Rust equivalent of
`PythonDriver` is src/clients/rust/examples/scenario_driver.rs.
"""

import asyncio
import contextlib
import inspect
import json
import select
import socket
import socketserver
import subprocess
import threading
import time
from pathlib import Path

from atoll_client import AtollError, Change, Checkpoint, Client, MergeFailed, OutcomeUnknown, Read, Write

CALL_SECONDS = 120


class CallFailed(Exception):
    def __init__(self, **details):
        super().__init__(details)
        vars(self).update(details)


class Driver:
    # Whether the platform hides the regions that a redirect names.
    hides_redirects = False

    def __getattr__(self, method):
        return lambda *arguments, **options: self.call(method, arguments, options)


class ProcessDriver(Driver):
    def __init__(self, command, **settings):
        self.process = subprocess.Popen(
            [*command, json.dumps(settings)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

    def call(self, method, arguments, options):
        watchdog = threading.Timer(CALL_SECONDS, self.process.kill)
        watchdog.daemon = True
        watchdog.start()
        self.process.stdin.write(
            json.dumps({"method": method, "arguments": arguments, **options}).encode() + b"\n"
        )
        self.process.stdin.flush()
        response = json.loads(self.process.stdout.readline())
        watchdog.cancel()
        if "code" in response:
            raise CallFailed(**response)
        return response["result"]

    def close(self):
        self.process.kill()
        self.process.communicate()


class PythonDriver(Driver):
    def __init__(self, kind, namespace, token_file=None, **settings):
        self.client = kind(credentials=token_file and Path(token_file).read_text, **settings)
        self.name, self.loop, self.events = namespace, asyncio.new_event_loop(), None

    def call(self, method, arguments, options):
        client = self.client
        for option, derive in {
            "region": "in_region",
            "session": "with_session",
            "consistency": "with_consistency",
        }.items():
            if option in options:
                client = getattr(client, derive)(options.pop(option))
        try:
            result = self.run(client.namespace(self.name), method, arguments, options)
        except OutcomeUnknown as error:
            raise CallFailed(
                code="outcome_unknown", region=error.region, key=error.idempotency_key
            ) from error
        except MergeFailed as error:
            raise CallFailed(code=error.reason) from error
        except AtollError as error:
            raise CallFailed(code=getattr(error, "code", "unreachable")) from error
        except ValueError as error:
            raise CallFailed(code="invalid_name") from error
        return json.loads(json.dumps(result, default=lambda data: data.decode("latin-1")))

    def run(self, namespace, method, arguments, options):
        match method:
            case "session_token":
                return self.client.session_token()
            case "write":
                writes = [write(*parts) for parts in arguments]
                results = self.wait(namespace.batch(writes, idempotency_key=options.get("key")))
                return [outcome(parts[0], result) for parts, result in zip(arguments, results)]
            case "read_many":
                entries = self.wait(namespace.read_many([Read(*parts) for parts in arguments]))
                return [None if found is None else entry(found) for found in entries]
            case "concurrently":
                return len(self.wait(self.gather(namespace.write, [write(*parts) for parts in arguments])))
            case "merged_by":
                return self.wait(namespace.get(*arguments)).merged_by
            case "resolve":
                return self.wait(
                    namespace.resolve(
                        *arguments, lambda siblings: bytes(sorted(b"".join(s.value for s in siblings)))
                    )
                )
            case "watch":
                self.events = namespace.watch(**dict([("start", *arguments)[-2:]]), **options)
                return None
            case "next_event":
                event = self.next(self.events)
                if isinstance(event, Change) and event.op == "expire":
                    return [event.op, event.key, event.part, event.expires_at is not None]
                return event and (
                    event.cursor
                    if isinstance(event, Checkpoint)
                    else [event.op, event.key, event.part, event.value]
                )
        result = self.wait(getattr(namespace, method)(*arguments, **options))
        convert = CONVERSIONS.get(method, lambda found: found)
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            return [convert(item) for item in iter(lambda: self.next(result), None)]
        return None if result is None else convert(result)

    async def gather(self, function, items):
        is_blocking = isinstance(self.client, Client)
        return await asyncio.gather(
            *(asyncio.to_thread(function, item) if is_blocking else function(item) for item in items)
        )

    def next(self, items):
        async def step():
            return await anext(items, None)

        return next(items, None) if inspect.isgenerator(items) else self.wait(step())

    def wait(self, result):
        return (
            self.loop.run_until_complete(asyncio.wait_for(result, CALL_SECONDS))
            if inspect.isawaitable(result)
            else result
        )

    def close(self):
        if self.events:
            self.wait(self.events.close() if inspect.isgenerator(self.events) else self.events.aclose())
        self.wait(self.client.close())
        # Lets the finalizers of abandoned generators run.
        self.wait(asyncio.sleep(0.05))
        self.loop.close()


CONVERSIONS = {
    "get": lambda found: [found.value, found.etag, found.content_type, len(found.siblings)],
    "get_siblings": lambda found: len(found.siblings),
    "bounded_counter": lambda found: found.value,
    "counter": lambda found: found.value,
    "flag": lambda found: found.value,
    "field": lambda found: [found.value, found.etag],
    "keys": lambda found: found.key,
    "entries": lambda found: [found.key, entry(found)],
    "size": lambda found: [found.size, found.expires_at is not None],
    "score": lambda found: found.value,
    "search": lambda found: [found.key, found.size, found.tags],
}


def entry(found):
    return [found.value, found.etag, found.expires_at is not None, len(found.siblings)]


def outcome(constructor, result):
    if constructor in ("expire", "persist"):
        return result.version is not None
    return result.values if constructor in ("increment_fields", "increment_scores") else result.value


def write(constructor, key, value, options=None):
    options = dict(options or {})
    (part,) = options.pop("part", [None])
    match constructor:
        case "create_bounded":
            result = Write.create_bounded(key, *value)
        case "put":
            result = Write.put(key, value.encode("latin-1"))
        case "expire":
            result = Write.expire(key, value, *options.pop("ttl_seconds"), part=part)
        case "persist":
            result = Write.persist(key, value, part=part)
        case "set_scores" | "increment_scores":
            # JSON has no NaN or infinity, so the scenarios pass these scores as text.
            result = getattr(Write, constructor)(key, {name: float(score) for name, score in value.items()})
        case _:
            result = getattr(Write, constructor)(key, value)
    for name, arguments in options.items():
        result = getattr(result, name)(*arguments)
    return result


class Proxy(socketserver.ThreadingTCPServer):
    """A TCP proxy in front of a node.

    `on_write` replaces the response to each write: it returns the bytes to send before the proxy
    closes the connection, or None to forward the real response.
    """

    daemon_threads, request_queue_size = True, 256

    def __init__(self, node, tls=None, host="127.0.0.1"):
        super().__init__((host, 0), None)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.node, self.url = node, f"{'https' if tls else 'http'}://{host}:{self.server_address[1]}"
        self.delay, self.writes, self.is_frozen, self.on_write = 0, 0, False, lambda: None
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def finish_request(self, client, _):
        is_write = False
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.node.port)) as node:
            while True:
                source = select.select([client, node], [], [])[0][0]
                if not (data := source.recv(1 << 16)):
                    return
                if self.is_frozen:
                    continue
                if source is client:
                    is_write |= data.startswith(b"POST ")
                    node.sendall(data)
                    continue
                self.writes += is_write
                if is_write and (replacement := self.on_write()) is not None:
                    return client.sendall(replacement)
                is_write = False
                time.sleep(self.delay)
                client.sendall(data)

    def close(self):
        self.shutdown()
        self.server_close()
