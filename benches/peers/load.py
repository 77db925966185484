"""Workloads, their request templates for each protocol, and the interface to load.c."""

import base64
import hmac
import itertools
import json
import re
import string
import subprocess
import time
from typing import NamedTuple

RECORD_BYTES = 256
BATCH_RECORDS = 100
UNLIMITED = 10**9
# `TIMEOUT_MS` in load.c.
TIMEOUT_SECONDS = 60


class Workload(NamedTuple):
    title: str
    api: str
    operation: str
    size: int
    connections: int
    nodes: int = 1


# In execution order. Reads cover the keys of the preceding writes. Large uploads come last, so that
# their background work has no effect on other workloads.
WORKLOADS = {
    "put-4k": Workload("S3 PUT, 4 KiB", "s3", "put", 4096, 16),
    "get-4k": Workload("S3 GET, 4 KiB", "s3", "get", 4096, 16),
    "get-1m": Workload("S3 GET, 1 MiB", "s3", "get", 1 << 20, 8),
    "list": Workload("S3 list, 1,000 keys", "s3", "list", 4096, 8),
    "put-1m": Workload("S3 PUT, 1 MiB", "s3", "put", 1 << 20, 8),
    "put-64m": Workload("S3 PUT, 64 MiB", "s3", "put", 64 << 20, 1),
    "read": Workload("Record read", "records", "get", RECORD_BYTES, 64),
    "write": Workload("Record write", "records", "put", RECORD_BYTES, 64),
    "batch": Workload("Record write, batched", "records", "batch", RECORD_BYTES, 16),
}
WORKLOADS |= {
    f"{name}-3": workload._replace(title=f"{workload.title}, 3 nodes", nodes=3)
    for name, workload in WORKLOADS.items()
    if name != "list"
}

# Placeholders that load.c overwrites in each request. The group names are its field kinds.
KEY, TAG, SIGNATURE, STREAM_ID, RANDOM, BASE64 = "#" * 10, "@" * 10, "^" * 64, b"<id>", b"\xfe", "~"
FIELDS = re.compile(rb"(?P<k>#{10})|(?P<t>@{10})|(?P<s>\^{64})|(?P<i><id>)|(?P<r>\xfe{8,})|(?P<b>~{8,})")
# The keys of a batch share a hash tag. They are either adjacent or scattered over the key space.
ADJACENT_KEY, SCATTERED_KEY = f"{{{TAG}}}{KEY}", f"{KEY}{{{TAG}}}"
BATCH_KEYS = [ADJACENT_KEY] * BATCH_RECORDS


class Failed(Exception):
    """A system could not be started or measured."""


class Request(NamedTuple):
    protocol: bytes
    template: bytes
    preface: bytes = b""
    # The canonical request, string to sign and signing key of AWS Signature Version 4.
    signing: tuple = (b"", b"", b"")


def scramble(number):
    for _ in range(3):
        number = (number + 1) * 0x9E3779B97F % 2**40
        number ^= number >> 20
    return number


def expected_key(template, number):
    """Returns the key that load.c generates for a key number."""
    return template.replace(KEY, f"{scramble(number):010x}").replace(TAG, f"{scramble(number // BATCH_RECORDS):010x}")


def expected_bytes(number, size):
    """Returns the value that load.c generates for a `RANDOM` field."""
    states = [(scramble(number) + (word + 1) * 0xA0761D6478BD642F) % 2**64 for word in range(size // 8)]
    products = [divmod(state * (state ^ 0xE7037ED1A0B428DB), 2**64) for state in states]
    return b"".join((high ^ low).to_bytes(8, "little") for high, low in products)


def expected_base64(number, size):
    """Returns the decoded value that load.c generates for a `BASE64` field."""
    alphabet = string.ascii_uppercase + string.ascii_lowercase + string.digits + "+/"
    text = "".join(alphabet[byte % 64] for byte in expected_bytes(number, (size + 2) // 3 * 4))
    return base64.b64decode(text[:-3] + "A==")


def http(method, target, headers, body=b""):
    headers = {"host": "localhost", **headers} | ({} if method == "GET" else {"content-length": len(body)})
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return Request(b"http", f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + body)


def signed(credentials, method, target, body=b""):
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    scope, key = f"{now[:8]}/us-east-1/s3/aws4_request", f"AWS4{credentials[1]}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    headers = {"host": "localhost", "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": now}
    names, (path, _, query) = ";".join(headers), target.partition("?")
    canonical = "\n".join([method, path, query, *map(":".join, headers.items()), "", names, "UNSIGNED-PAYLOAD"])
    headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={credentials[0]}/{scope}, SignedHeaders={names}, Signature={SIGNATURE}"
    signing = canonical.encode(), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{SIGNATURE}".encode(), key
    return http(method, target, headers, body)._replace(signing=signing)


def s3(credentials, operation, size):
    if operation == "list":
        return signed(credentials, "GET", f"/bench?list-type=2&max-keys=1000&start-after={KEY}")
    return signed(credentials, operation.upper(), f"/bench/{KEY}", RANDOM * size if operation == "put" else b"")


def record_path(key):
    return "/v1/data/records/registers/" + key.replace("{", "%7B").replace("}", "%7D")


def atoll(credentials, operation, size):
    headers = {"authorization": "Bearer " + ".".join(credentials)}
    if operation == "get":
        return http("GET", record_path(ADJACENT_KEY), headers)
    if operation == "put":
        return http("PUT", record_path(KEY), headers, RANDOM * size)
    return atoll_batch(headers, ADJACENT_KEY, size)


def atoll_batch(headers, key, size):
    value = BASE64 * ((size + 2) // 3 * 4)
    operations = [{"op": "put", "type": "register", "key": key, "value_base64": value}] * BATCH_RECORDS
    body = json.dumps({"operations": operations}, separators=(",", ":")).encode()
    return http("POST", "/v1/data/records/batch", headers | {"content-type": "application/json"}, body)


def valkey(operation, size):
    words = {
        "get": [b"GET", ADJACENT_KEY.encode()],
        "put": [b"SET", KEY.encode(), RANDOM * size],
        "batch": [b"MSET", *(word for key in BATCH_KEYS for word in (key.encode(), RANDOM * size))],
    }[operation]
    return Request(b"resp", b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))


def protobuf(number, value):
    """Encodes a length-delimited field that is shorter than 16 KiB."""
    high, low = divmod(len(value), 128)
    return bytes([number << 3 | 2, *([low | 128, high] if high else [low])]) + value


def etcd(operation, size):
    def put(key):
        return protobuf(1, key.encode()) + protobuf(2, RANDOM * size)

    def frame(kind, flags, payload, stream=STREAM_ID):
        kinds = {"DATA": 0, "HEADERS": 1, "SETTINGS": 4, "WINDOW_UPDATE": 8}
        return len(payload).to_bytes(3, "big") + bytes([kinds[kind], flags]) + stream + payload

    # A batch exceeds the HTTP/2 frame size, so it is split between two of its operations.
    writes, half = [protobuf(2, protobuf(2, put(key))) for key in BATCH_KEYS], BATCH_RECORDS // 2
    method, *parts = {
        "get": ("Range", protobuf(1, ADJACENT_KEY.encode())),
        "put": ("Put", put(KEY)),
        "batch": ("Txn", b"".join(writes[:half]), b"".join(writes[half:])),
    }[operation]
    parts[0] = sum(map(len, parts)).to_bytes(5, "big") + parts[0]
    headers = {":method": "POST", ":scheme": "http", ":path": f"/etcdserverpb.KV/{method}", "content-type": "application/grpc"}
    block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items()).encode()
    end_stream, end_headers = 1, 4
    frames = [frame("HEADERS", end_headers, block), *(frame("DATA", 0, part) for part in parts[:-1]), frame("DATA", end_stream, parts[-1])]
    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame("SETTINGS", 0, b"", bytes(4))
    return Request(b"grpc", b"".join(frames), preface + frame("WINDOW_UPDATE", 0, (1 << 30).to_bytes(4, "big"), bytes(4)))


def keys_per_request(request):
    return request.template.count(TAG.encode()) or 1


def generate(request, ports, connections=1, seconds=60, requests=UNLIMITED, first_key=0, keys=0, body_bytes_min=0, should_retry=False):
    """Runs the load generator until `seconds` or `requests` is reached, and returns its result.

    Key numbers ascend from `first_key`, or cycle through a range of `keys` in scattered order. With
    `should_retry`, a rejected request counts as an error and is repeated, so that no key is skipped.
    """
    connections = min(connections, requests)
    fields = [(ord(match.lastgroup), match.start(), len(match[0])) for match in FIELDS.finditer(request.template)]
    blobs = [request.protocol, request.preface, request.template, *request.signing]
    numbers = [request.signing[0].find(KEY.encode()), body_bytes_min, len(fields), connections, seconds * 1000, requests, first_key, keys]
    numbers += [keys_per_request(request), should_retry, *sum(fields, ()), *(ports * connections)[:connections]]
    job = b"".join(b"%d\n%b" % (len(blob), blob) for blob in blobs) + b"".join(b"%d\n" % number for number in numbers)
    process = subprocess.run(["peer-load"], input=job, capture_output=True, timeout=seconds + 2 * TIMEOUT_SECONDS, check=False)
    message = " ".join(re.sub(rb"[^ -~]", b" ", process.stderr).decode().split())
    if process.returncode or not (result := json.loads(process.stdout))["succeeded"]:
        raise Failed(message)
    return result | ({"first_error": message} if result["errors"] else {})


def summarize(results):
    """Adds up results of `generate`, and replaces their histograms with percentiles."""
    total = {name: round(sum(result[name] for result in results), 4) for name in ("succeeded", "errors", "seconds", "client_cpu_seconds")}
    latencies, counts = zip(*sorted(bucket for result in results for bucket in result["latencies"]))
    for percent in 50, 99:
        ranks = zip(latencies, itertools.accumulate(counts))
        total[f"p{percent}_ms"] = next(latency for latency, rank in ranks if rank * 100 >= total["succeeded"] * percent)
    return total | next(({"first_error": result["first_error"]} for result in results if result["errors"]), {})
