"""A cache backend for Django: `"BACKEND": "atoll_client.django.cache.AtollCache"`.

Each entry is a field in one of a fixed number of maps. A field can hold any value and can also be
incremented atomically, and `clear` deletes each map with one request, whatever its size. Numbers
are stored as JSON numbers, and other values as pickles in JSON strings.
"""

import base64
import logging
import math
import pickle
import zlib
from collections.abc import Iterable, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from .._adapters import TTL_SECONDS_MAX, Connection, encode_name, map_concurrently
from .._errors import PreconditionFailed, Rejected
from .._values import Entry, Read
from .._write import Write

logger = logging.getLogger(__name__)

# Spreads a cache over the 64 partitions of a default cluster. A change invalidates existing entries.
MAP_COUNT = 256
# The server's limits on a field, excluding the quotes, and on the records of one read.
VALUE_CHARACTERS_MAX = (1 << 20) - 2
READS_MAX = 1000
# Smaller pickles gain too little from compression.
COMPRESSION_BYTES_MIN = 4096
COMPRESSED_MARKER = "z:"
# The server increments integers of up to 128 bits exactly.
NUMBER_MAX = 2**127 - 1


class AtollCache(BaseCache):
    """`LOCATION` lists the endpoints. `OPTIONS` accepts `namespace` and the keys of `Config`."""

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        for ignored in "MAX_ENTRIES", "CULL_FREQUENCY":
            options.pop(ignored, None)
        self._connection = Connection(location, "django-cache", options)
        if not self._connection.allows_preconditions:
            raise ImproperlyConfigured(
                "add() and incr() cannot use global_quorum: use local_quorum or strong"
            )
        # An encoded name has no "|", so one cache's prefix never matches the maps of another cache.
        self._map_prefix = f"cache|{encode_name(str(self.key_prefix))}|"

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        (entry,) = self._read([self._locate(key, version)])
        return default if entry is None else _decode(entry.value)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        locations = {key: self._locate(key, version) for key in keys}
        entries = self._read(list(locations.values()))
        return {key: _decode(entry.value) for key, entry in zip(locations, entries) if entry is not None}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._read([self._locate(key, version)]) != [None]

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self._store(self._locate(key, version), _encode(value), self._ttl(timeout))

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        ttl = self._ttl(timeout)
        # Pickling can evaluate a query set, which must use the caller's database connection.
        items = [(self._locate(key, version), _encode(value), ttl) for key, value in data.items()]
        outcomes = map_concurrently(lambda item: self._store(*item), items)
        return [key for key, is_stored in zip(data, outcomes) if not is_stored]

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        location = self._locate(key, version)
        encoded = _encode(value)
        ttl = self._ttl(timeout)
        if encoded is None:
            return False
        if ttl == 0:
            return self._read([location]) == [None]
        try:
            self._connection.records.write(_assignment(location, encoded, ttl).if_absent())
        except PreconditionFailed:
            return False
        return True

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        map_key, field = location = self._locate(key, version)
        ttl = self._ttl(timeout)
        if ttl == 0:
            return self._remove(location)
        if ttl is None:
            write = Write.persist("map", map_key, part=field)
        else:
            write = Write.expire("map", map_key, ttl, part=field)
        (result,) = self._connection.repeatable_batch([write])
        return result.version is not None

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        map_key, field = self._locate(key, version)
        amount = int(delta) if isinstance(delta, int) else delta
        if not _is_number(amount):
            raise TypeError(f"cannot increment {key!r} by {delta!r}: use an int or a finite float")
        try:
            result = self._connection.records.write(
                Write.increment_fields(map_key, {field: amount}).if_present()
            )
        except PreconditionFailed:
            raise ValueError(f"Key '{key}' not found") from None
        except Rejected as error:
            if error.code == "conflict":
                raise TypeError(f"cannot increment {key!r}: {error}") from error
            raise
        return (result.values or {})[field]

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._remove(self._locate(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        map_concurrently(self._remove, [self._locate(key, version) for key in keys])

    def clear(self) -> None:
        """Deletes the entries of all versions that have this cache's namespace and `KEY_PREFIX`."""
        maps = self._connection.records.keys("map", self._map_prefix)
        map_concurrently(
            self._connection.repeatable_batch, [[Write.delete("map", found.key)] for found in maps]
        )

    # The inherited `aincr` is not atomic and resets the timeout. The others make sequential requests.

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    def _locate(self, key: Any, version: int | None) -> tuple[str, str]:
        """Returns the map and the field of an entry."""
        field = encode_name(self.make_and_validate_key(key, version))
        number = zlib.crc32(field.encode()) % MAP_COUNT
        return f"{self._map_prefix}{number}", field

    def _ttl(self, timeout: Any) -> int | None:
        """Returns whole seconds, 0 for an entry that expires immediately, or None for no expiry."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else math.ceil(min(max(seconds, 0), TTL_SECONDS_MAX))

    def _read(self, locations: list[tuple[str, str]]) -> list[Entry | None]:
        if len(locations) <= READS_MAX:
            try:
                return self._connection.records.read_many(Read("map", *location) for location in locations)
            except Rejected as error:
                # Status 400 reports that the values are too large for one response.
                if error.status != 400 or len(locations) == 1:
                    raise
        middle = min(len(locations) // 2, READS_MAX)
        return self._read(locations[:middle]) + self._read(locations[middle:])

    def _store(self, location: tuple[str, str], encoded: str | float | None, ttl: int | None) -> bool:
        if encoded is None or ttl == 0:
            # The previous value must not remain visible.
            self._remove(location)
        else:
            self._connection.repeatable_batch([_assignment(location, encoded, ttl)])
        return encoded is not None

    def _remove(self, location: tuple[str, str]) -> bool:
        map_key, field = location
        (result,) = self._connection.repeatable_batch([Write.remove_fields(map_key, [field])])
        return bool(result.removed)


def _assignment(location: tuple[str, str], encoded: str | float, ttl: int | None) -> Write:
    map_key, field = location
    write = Write.set_fields(map_key, {field: encoded})
    return write if ttl is None else write.ttl_seconds(ttl)


def _is_number(value: Any) -> bool:
    # Subclasses, such as bool and IntEnum, must keep their type.
    return (type(value) is int and abs(value) <= NUMBER_MAX) or (
        type(value) is float and math.isfinite(value)
    )


def _encode(value: Any) -> str | float | None:
    """Returns None if the value is too large."""
    if _is_number(value):
        number: float = value
        return number
    pickled = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    if len(pickled) < COMPRESSION_BYTES_MIN:
        return base64.b64encode(pickled).decode()
    text = COMPRESSED_MARKER + base64.b64encode(zlib.compress(pickled, 1)).decode()
    if len(text) > VALUE_CHARACTERS_MAX:
        logger.warning(
            "A value of %d bytes was not cached, because it exceeds 1 MiB when encoded", len(pickled)
        )
        return None
    return text


def _decode(stored: Any) -> Any:
    if not isinstance(stored, str):
        return stored
    data = base64.b64decode(stored.removeprefix(COMPRESSED_MARKER))
    return pickle.loads(zlib.decompress(data) if stored.startswith(COMPRESSED_MARKER) else data)
