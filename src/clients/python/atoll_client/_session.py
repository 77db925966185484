"""Session tokens, tracked per key so that a lost region blocks few requests (decision 0079)."""

import base64
import functools
import re
import threading
from collections import defaultdict
from collections.abc import Iterable, Sequence

# Number of keys in each of a region's two generations. Covers much more than the replication lag at
# typical request rates, in a few megabytes.
GENERATION_KEYS_MAX = 4096

# The scope of a request that depends on all partitions.
LISTING = "*"
# The scope of a search. The client never writes objects, so only imported tokens apply.
SEARCH = "search"


def scope_of(namespace: str, key: str) -> str:
    """Identifies the records that share a namespace and a hash tag, and therefore a partition."""
    tag, closed, _ = key.partition("{")[2].partition("}")
    return f"{namespace}/{tag if tag and closed else key}"


@functools.lru_cache(256)
def timestamps(token: str) -> list[tuple[bytes, bytes]]:
    """Decodes each region's big-endian timestamp. The epoch of the region list has the empty name."""
    data = base64.urlsafe_b64decode(token + "==")
    if data[:1] != b"\x02":
        # Tokens in an unknown format cannot be compared, so the most recent token is kept.
        return [(b"?", b"")]
    return [(b"", data[5:9]), *re.findall(rb"([^\0]+)\0(.{8})", data[9:-4], re.DOTALL)]


def frontier(tokens: Iterable[str]) -> list[str]:
    """Returns the tokens that have the highest timestamp of some region."""
    highest: dict[bytes, tuple[bytes, str]] = {}
    for token in tokens:
        for region, timestamp in timestamps(token):
            if region not in highest or timestamp >= highest[region][0]:
                highest[region] = timestamp, token
    return sorted({token for _, token in highest.values()})


class Issued:
    """The tokens that one region has issued."""

    def __init__(self) -> None:
        self.all: list[str] = []
        self.current: dict[str, list[str]] = {}
        self.previous: dict[str, list[str]] = {}
        # Covers the scopes that are no longer tracked individually.
        self.evicted: list[str] = []


class Session:
    def __init__(self, tokens: str = "") -> None:
        if not re.fullmatch(r"[\w, -]*", tokens, re.ASCII):
            raise ValueError("the session token is malformed")
        self.imported = frontier(tokens.replace(",", " ").split())
        self.by_issuer: dict[str, Issued] = defaultdict(Issued)
        self.lock = threading.Lock()

    def observe(self, scopes: Sequence[str], issuer: str, token: str) -> None:
        with self.lock:
            issued = self.by_issuer[issuer]
            issued.all = frontier([*issued.all, token])
            for scope in scopes:
                if scope not in (LISTING, SEARCH):
                    issued.current[scope] = frontier([*issued.current.get(scope, ()), token])
            if len(issued.current) >= GENERATION_KEYS_MAX:
                issued.evicted = frontier(
                    old for tokens in (issued.evicted, *issued.previous.values()) for old in tokens
                )
                issued.previous, issued.current = issued.current, {}

    def header(self, scopes: Sequence[str], region: str) -> str:
        """Returns the `Atoll-Session` header for a request to `region`, which may be empty."""
        tokens = list(self.imported)
        with self.lock:
            for issuer, issued in self.by_issuer.items():
                for scope in scopes:
                    tokens += issued.previous.get(scope, []) + issued.current.get(scope, [])
                # A region has all the data that it has served.
                if issuer != region and SEARCH not in scopes:
                    tokens += issued.all if LISTING in scopes else issued.evicted
        return ",".join(frontier(tokens))
