"""Connections and key encoding for the framework adapters."""

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar
from urllib.parse import quote

from ._client import Client, Namespace
from ._errors import OutcomeUnknown
from ._values import WriteResult
from ._write import Write

T = TypeVar("T")
R = TypeVar("R")

# The server's limit, which is ten years.
TTL_SECONDS_MAX = 10 * 365 * 24 * 3600
# Leaves room for a prefix and a suffix within the 1,024 bytes of a key.
NAME_CHARACTERS_MAX = 400
# Concurrent requests of a bulk operation. Stays below the client's 20 idle connections.
CONCURRENCY_MAX = 8

# Django creates a cache object for every thread and asyncio task, so these objects cannot own the
# connections. The key includes the process ID, because a forked worker must not use its parent's
# sockets, and some servers fork without running Python's fork handlers.
_clients: dict[object, Client] = {}


class Connection:
    """The settings of an adapter. Adapters with equal settings share one client per process."""

    def __init__(self, location: str | Iterable[str], namespace: str, options: Mapping[str, Any]) -> None:
        urls = location.split(",") if isinstance(location, str) else location
        self.endpoints = tuple(url.strip().rstrip("/") for url in urls if url.strip())
        if not self.endpoints:
            raise ValueError("at least one endpoint is required")
        # Operations are atomic within a region, so all workers must choose the same region.
        defaults: dict[str, Any] = {
            "preferred_region": self.endpoints[0],
            "consistency": "local_quorum",
            "timeout": 6,
        }
        self.config = defaults | dict(options)
        self.name: str = self.config.pop("namespace", namespace)

    @property
    def allows_preconditions(self) -> bool:
        return bool(self.config["consistency"] != "global_quorum")

    @property
    def records(self) -> Namespace:
        """A handle with a new session.

        Other workers would not have this worker's session tokens, so the tokens would guarantee little,
        but would block recently written keys after the loss of a region.
        """
        identity = os.getpid(), self.endpoints, frozenset(self.config.items())
        if identity not in _clients:
            client = Client(self.endpoints, **self.config)
            # Nodes keep these outcomes for 15 minutes instead of 24 hours, and do not reject writes
            # when a busy key reaches the limit on stored outcomes.
            client._executor.idempotency_header = "atoll-invocation-id"
            _clients.setdefault(identity, client)
        return _clients[identity].with_session().namespace(self.name)

    def repeatable_batch(self, writes: Sequence[Write]) -> list[WriteResult]:
        """Applies writes that are safe to apply twice, in another region if the first region fails."""
        try:
            return self.records.batch(writes)
        except OutcomeUnknown:
            return self.records.batch(writes)


def encode_name(name: str) -> str:
    """Converts any text to a distinct name of limited length, without a hash tag."""
    encoded = quote(name, safe="/:", errors="surrogatepass")
    if len(encoded) <= NAME_CHARACTERS_MAX:
        return encoded
    digest = hashlib.sha256(encoded.encode()).hexdigest()
    return f"{encoded[:NAME_CHARACTERS_MAX]}#{digest}"


def map_concurrently(function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    arguments = list(items)
    if len(arguments) <= 1:
        return list(map(function, arguments))
    with ThreadPoolExecutor(CONCURRENCY_MAX) as threads:
        return list(threads.map(function, arguments))
