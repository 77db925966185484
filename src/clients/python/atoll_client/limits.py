"""Storage for the `limits` package. Importing this module registers the `atoll` URI schemes.

    [async+]atoll[+https]://[ID.SECRET@]HOST:PORT[,HOST:PORT...][/NAMESPACE][?OPTION=VALUE...]

The options are `key_prefix` and the keys of `Config`, in the URI or as keyword arguments.

The moving and sliding windows first read the usage, so that a rejected hit normally causes no write.
They then add the hit with an atomic increment. The increment's result reveals any concurrent hits,
and a hit that turns out to exceed the limit is subtracted again.
"""

import asyncio
import math
import time
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from limits.aio import storage as aio
from limits.errors import ConfigurationError
from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
from limits.storage.base import TimestampedSlidingWindow

from ._adapters import TTL_SECONDS_MAX, Connection, encode_name, map_concurrently
from ._errors import AtollError
from ._values import Read, RecordType
from ._write import Write

# A moving window counts hits in this many intervals, which fit in one page of a map.
INTERVAL_COUNT = 500
# Starts the names of the running totals in a moving window. Sorts after the names of intervals.
TOTAL_PREFIX = "total:"


class AtollStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """Supports the fixed window, moving window and sliding window counter strategies."""

    STORAGE_SCHEME = ["atoll", "atoll+https"]

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        endpoints, settings = _parse_uri(uri)
        settings |= options
        self._prefix = f"limit|{encode_name(settings.pop('key_prefix', ''))}|"
        try:
            if "timeout" in settings:
                settings["timeout"] = float(settings["timeout"])
            self._connection = Connection(endpoints, "limits", settings)
            # Validates the settings without connecting.
            self._connection.records
        except (TypeError, ValueError) as error:
            raise ConfigurationError(f"invalid settings for the Atoll storage: {error}") from error

    @property
    def base_exceptions(self) -> type[Exception]:
        return AtollError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return self._add(self._key(key), amount, expiry)

    def get(self, key: str) -> int:
        return self._connection.records.counter(self._key(key)).value

    def get_expiry(self, key: str) -> float:
        (entry,) = self._connection.records.read_many([Read("counter", self._key(key))])
        return entry.expires_at.timestamp() if entry and entry.expires_at else time.time()

    def check(self) -> bool:
        try:
            self._connection.records.counter(self._prefix)
        except AtollError:
            return False
        return True

    def reset(self) -> int:
        records = self._connection.records
        kinds: list[RecordType] = ["counter", "map"]
        deletes = [
            [Write.delete(kind, found.key)] for kind in kinds for found in records.keys(kind, self._prefix)
        ]
        return len(map_concurrently(self._connection.repeatable_batch, deletes))

    def clear(self, key: str) -> None:
        record = self._key(key)
        self._connection.repeatable_batch([Write.delete("counter", record), Write.delete("map", record)])

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if amount > limit:
            return False
        now = time.time()
        intervals, totals = self._read_moving_window(key, expiry, now)
        used = sum(intervals.values())
        if used + amount > limit:
            return False
        # Every hit also adds to the running total of its period. The growth of the totals since the
        # read therefore counts the concurrent hits, even those in other intervals or periods.
        period = int(now / expiry)
        previous, current, following = (f"{TOTAL_PREFIX}{period + offset}" for offset in (-1, 0, 1))
        interval = _interval_name(now - now % (expiry / INTERVAL_COUNT))

        def add(cost: int) -> dict[str, float]:
            write = Write.increment_fields(
                self._key(key), {interval: cost, current: cost, previous: 0, following: 0}
            )
            # The total of the following period is in use for up to three periods from now.
            result = self._connection.records.write(write.ttl_seconds(_ttl(3 * expiry + 1)))
            return result.values or {}

        values = add(amount)
        growth = sum(values[name] - totals.get(name, 0) for name in (previous, current, following))
        if used + growth > limit:
            add(-amount)
            return False
        return True

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        now = time.time()
        intervals, _ = self._read_moving_window(key, expiry, now)
        oldest = min((start for start, count in intervals.items() if count > 0), default=now)
        return oldest, min(sum(intervals.values()), limit)

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if amount > limit:
            return False
        now = time.time()
        previous_count, previous_ttl, current_count, _ = self._read_sliding_window(key, expiry, now)
        available = limit - math.floor(previous_count * previous_ttl / expiry)
        if current_count + amount > available:
            return False
        _, current_key = self.sliding_window_keys(self._key(key), expiry, now)
        if self._add(current_key, amount, 2 * expiry) > available:
            self._add(current_key, -amount, 2 * expiry)
            return False
        return True

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return self._read_sliding_window(key, expiry, time.time())

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        counters = self.sliding_window_keys(self._key(key), expiry, time.time())
        self._connection.repeatable_batch([Write.delete("counter", counter) for counter in counters])

    def _key(self, key: str) -> str:
        # The hash tag keeps both counters of a sliding window in one partition.
        return f"{self._prefix}{{{encode_name(key)}}}"

    def _add(self, counter: str, amount: int, expiry: int) -> int:
        return (
            self._connection.records.write(Write.increment(counter, amount).ttl_seconds(_ttl(expiry))).value
            or 0
        )

    def _read_moving_window(
        self, key: str, expiry: int, now: float
    ) -> tuple[dict[float, int], dict[str, int]]:
        """Returns the hits in the window by the start time of their interval, and the running totals."""
        fields = dict(self._connection.records.fields(self._key(key), start=_interval_name(now - expiry)))
        totals = {name: count for name, count in fields.items() if name.startswith(TOTAL_PREFIX)}
        intervals = {int(name) / 1000: count for name, count in fields.items() if name not in totals}
        return intervals, totals

    def _read_sliding_window(self, key: str, expiry: int, now: float) -> tuple[int, float, int, float]:
        counters = self.sliding_window_keys(self._key(key), expiry, now)
        entries = self._connection.records.read_many(Read("counter", counter) for counter in counters)
        previous_count, current_count = (entry.value if entry else 0 for entry in entries)
        window_end = now - now % expiry + expiry
        # The caller adds this duration to the current time, so it must exclude the time of the request.
        remaining = max(window_end - time.time(), 0)
        return previous_count, remaining if previous_count else 0.0, current_count, remaining + expiry


class AsyncAtollStorage(
    aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport, TimestampedSlidingWindow
):
    """Runs `AtollStorage` in the event loop's default executor, so any event loop can use an instance."""

    STORAGE_SCHEME = ["async+atoll", "async+atoll+https"]

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._storage = AtollStorage(uri, **options)

    @property
    def base_exceptions(self) -> type[Exception]:
        return AtollError

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return await asyncio.to_thread(self._storage.incr, key, expiry, amount)

    async def get(self, key: str) -> int:
        return await asyncio.to_thread(self._storage.get, key)

    async def get_expiry(self, key: str) -> float:
        return await asyncio.to_thread(self._storage.get_expiry, key)

    async def check(self) -> bool:
        return await asyncio.to_thread(self._storage.check)

    async def reset(self) -> int:
        return await asyncio.to_thread(self._storage.reset)

    async def clear(self, key: str) -> None:
        await asyncio.to_thread(self._storage.clear, key)

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await asyncio.to_thread(self._storage.acquire_entry, key, limit, expiry, amount)

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return await asyncio.to_thread(self._storage.get_moving_window, key, limit, expiry)

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await asyncio.to_thread(self._storage.acquire_sliding_window_entry, key, limit, expiry, amount)

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return await asyncio.to_thread(self._storage.get_sliding_window, key, expiry)

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await asyncio.to_thread(self._storage.clear_sliding_window, key, expiry)


def _parse_uri(uri: str) -> tuple[list[str], dict[str, Any]]:
    """Returns the endpoints and the options."""
    parts = urlsplit(uri)
    credentials, _, hosts = parts.netloc.rpartition("@")
    scheme = "https" if parts.scheme.endswith("+https") else "http"
    options: dict[str, Any] = dict(parse_qsl(parts.query))
    if credentials:
        options["credentials"] = unquote(credentials)
    if namespace := parts.path.strip("/"):
        options["namespace"] = namespace
    return [f"{scheme}://{host}" for host in hosts.split(",") if host], options


def _interval_name(timestamp: float) -> str:
    """Returns a field name that sorts by time."""
    return f"{max(round(timestamp * 1000), 0):015}"


def _ttl(seconds: float) -> int:
    return min(math.ceil(seconds), TTL_SECONDS_MAX)
