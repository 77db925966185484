"""Reads, writes, listings and watches in one namespace."""

import base64
import json
import math
import secrets
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from datetime import datetime
from typing import Any, Literal, TypeVar, get_args
from urllib.parse import quote, urlencode

import httpx

from ._errors import AtollError, MergeFailed, Rejected
from ._executor import Call, Executor, backoff, translated_errors
from ._session import LISTING, SEARCH, scope_of
from ._values import (
    Change,
    Checkpoint,
    CollectionSize,
    CollectionType,
    Entry,
    ListedKey,
    ObjectInfo,
    Read,
    RecordType,
    Register,
    Sibling,
    Versioned,
    WriteResult,
    address,
    from_json,
)
from ._write import Write

T = TypeVar("T")

# Default size of a page.
PAGE_ITEMS_MAX = 1000


class AsyncNamespace:
    """A handle for a namespace or bucket, from `AsyncClient.namespace`.

    Methods raise the last `AtollError` once the timeout has elapsed, and permanent errors
    immediately. Canceling a write leaves its outcome unknown.
    """

    def __init__(self, executor: Executor, name: str) -> None:
        self._executor = executor
        self._name = name

    async def get(self, key: str) -> Register | None:
        """Reads a register. Returns None if it does not exist.

        Raises:
            MergeFailed: The namespace's merge handler failed.
        """
        return await self._read(_register, "registers", key)

    async def get_siblings(self, key: str) -> Register | None:
        """Reads a register without running the namespace's merge handler."""
        return await self._read(_register, "registers", key, siblings="true")

    async def resolve(self, key: str, merge: Callable[[list[Sibling]], bytes]) -> bytes | None:
        """Reads a register. If it has siblings, replaces them with the result of `merge`.

        The merged value has no TTL. Versions that arrive in the meantime remain as siblings.
        """
        register = await self.get_siblings(key)
        if not register or not register.siblings:
            return register.value if register else None
        merged = merge(register.siblings)
        await self.write(Write.put(key, merged).content_type(register.content_type).context(register.context))
        return merged

    async def counter(self, key: str) -> Versioned[int]:
        """Reads a counter, which is 0 if it does not exist."""
        return await self._executor.run(
            Call("GET", self._path("counters", key), _versioned("value"), self._scope(key))
        )

    async def bounded_counter(self, key: str) -> Versioned[int] | None:
        """Reads a bounded counter. Returns None if it does not exist."""
        return await self._read(_versioned("value"), "bounded_counters", key)

    async def flag(self, key: str) -> Versioned[bool] | None:
        """Reads a flag. Returns None if it does not exist. The result is truthy only if it is enabled."""
        return await self._read(_versioned("enabled"), "flags", key)

    async def contains(self, key: str, member: str) -> bool:
        """Returns whether a set contains `member`."""
        return bool(await self._read(lambda _: True, "sets", key, member))

    async def field(self, key: str, field: str) -> Versioned[Any] | None:
        """Reads a field of a map. Returns None if it does not exist."""
        return await self._read(_versioned(None), "maps", key, field)

    async def score(self, key: str, member: str) -> Versioned[float] | None:
        """Reads the score of a member of a sorted set. Returns None if the member does not exist."""
        return await self._read(_versioned("score"), "sorted_sets", key, member)

    async def size(self, record_type: CollectionType, key: str) -> CollectionSize:
        """Counts the members or fields of a collection, which is empty if it does not exist."""

        def parse(response: httpx.Response) -> CollectionSize:
            body = response.json()
            return CollectionSize(body["size"], _expiration(body))

        path = self._path(_plural(record_type, CollectionType), key, size="true")
        return await self._executor.run(Call("GET", path, parse, self._scope(key)))

    async def read_many(self, reads: Iterable[Read]) -> list[Entry | None]:
        """Reads up to 1,000 records with at most 16 MiB of values in one request.

        The results are in request order, with None for each missing record, including counters. Keys
        that share a hash tag are read atomically. If a merge handler fails, the entry has `siblings`.
        """
        records = list(reads)
        if not records:
            return []

        def parse(response: httpx.Response) -> list[Entry | None]:
            results = zip(records, response.json()["results"], strict=True)
            return [
                _entry(read.record_type, read.key, found) if found["found"] else None
                for read, found in results
            ]

        scopes = list({scope_of(self._name, read.key) for read in records})
        body = {"records": [address(*read) for read in records]}
        return await self._executor.run(Call("POST", self._path("read"), parse, scopes, body))

    async def write(self, write: Write, *, idempotency_key: str | None = None) -> WriteResult:
        """Applies one write, like a `batch` of one."""
        return (await self.batch([write], idempotency_key=idempotency_key))[0]

    async def batch(
        self, writes: Sequence[Write], *, idempotency_key: str | None = None
    ) -> list[WriteResult]:
        """Applies writes atomically. All keys must be equal or share a hash tag, as in `{ann}:cart`.

        The idempotency key has up to 128 characters, and is random by default. For 24 hours, a
        repeat with the same key in the same region returns the first outcome.

        Raises:
            PreconditionFailed: No write was applied.
            OutcomeUnknown: Either all or none of the writes were applied.
        """
        if not writes:
            return []
        key = writes[0].operation["key"]
        _segment(key)  # Rejects a key that could not be read back.
        call = Call(
            "POST",
            self._path("batch"),
            lambda response: [from_json(WriteResult, result) for result in response.json()["results"]],
            self._scope(key),
            body={"operations": [write.operation for write in writes]},
            idempotency_key=idempotency_key or secrets.token_hex(16),
        )
        return await self._executor.run(call)

    async def keys(
        self,
        record_type: RecordType,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
    ) -> AsyncGenerator[ListedKey, None]:
        """Lists the keys of one record type that start with `prefix`, in byte order.

        `start` is the inclusive lower bound and `end` the exclusive upper bound, in both directions.
        """
        query = _range(start, end, reverse)
        async for page in self._pages([LISTING], _plural(record_type, RecordType), prefix=prefix, **query):
            for listed in page["keys"]:
                yield from_json(ListedKey, listed)

    async def entries(
        self,
        record_type: Literal["register", "counter", "flag", "bounded_counter"],
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
    ) -> AsyncGenerator[Entry, None]:
        """Lists records like `keys`, with their values."""
        query = _range(start, end, reverse) | {"prefix": prefix, "values": "true"}
        async for page in self._pages([LISTING], _plural(record_type, RecordType), **query):
            for listed in page["keys"]:
                yield _entry(record_type, listed["key"], listed)

    async def members(
        self, key: str, *, start: str | None = None, end: str | None = None, reverse: bool = False
    ) -> AsyncGenerator[str, None]:
        """Lists the members of a set in byte order, within the same kind of range as `keys`."""
        async for page in self._pages(self._scope(key), "sets", key, **_range(start, end, reverse)):
            for member in page["members"]:
                yield member

    async def fields(
        self, key: str, *, start: str | None = None, end: str | None = None, reverse: bool = False
    ) -> AsyncGenerator[tuple[str, Any], None]:
        """Lists a map's field names and values in byte order, within the same kind of range as `keys`."""
        async for page in self._pages(self._scope(key), "maps", key, **_range(start, end, reverse)):
            for field in page["fields"].items():
                yield field

    async def scores(
        self,
        key: str,
        *,
        min: float | None = None,
        max: float | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> AsyncGenerator[tuple[str, float], None]:
        """Lists the members and scores of a sorted set, ordered by score and then by member.

        `min` and `max` are inclusive. For the top ten, pass `reverse=True, limit=10`. A member whose
        score changes between two pages can be repeated or omitted.
        """
        if limit == 0:
            return
        query = {
            "min": None if min is None or min == -math.inf else str(min),
            "max": None if max is None or max == math.inf else str(max),
            "reverse": "true" if reverse else None,
            "limit": str(limit) if limit and limit < PAGE_ITEMS_MAX else None,
        }
        count = 0
        async with aclosing(self._pages(self._scope(key), "sorted_sets", key, **query)) as pages:
            async for page in pages:
                for found in page["members"]:
                    yield found["member"], found["score"]
                    count += 1
                    if count == limit:
                        return

    async def search(self, query: str, prefix: str = "") -> AsyncGenerator[ObjectInfo, None]:
        """Finds the objects under `prefix` that match a query, such as `tag.env=prod size>=1MiB`.

        The bucket must have the `search_index` setting.
        """
        async for page in self._pages([SEARCH], "search", q=query, prefix=prefix):
            for found in page["objects"]:
                yield from_json(ObjectInfo, found, tags=found.get("tags") or {})

    async def watch(
        self,
        *,
        start: str | None = None,
        cursor: str | None = None,
        consumer: str | None = None,
        prefix: str | None = None,
        record_type: RecordType | Literal["object"] | None = None,
        until_caught_up: bool = False,
    ) -> AsyncGenerator[Change | Checkpoint, None]:
        """Streams the change feed, and resumes it in any region after a failure.

        The feed opens when iteration starts, and its first event is a checkpoint. Changes can repeat
        after a reconnect. After `Rejected` with the code `cursor_expired`, start from a snapshot.

        Args:
            start: `now` (the default), `snapshot`, or an RFC 3339 time in UTC.
            cursor: Resumes from a checkpoint instead. A cursor does not record the filters.
            consumer: Resumes from the cursor that `store_cursor` stored under this name instead.
            until_caught_up: Stops after the changes that exist now.
        """
        executor, reconnects = self._executor, 0
        position = {"from": start, "cursor": cursor, "consumer": consumer}
        follow, heartbeat_ms = (
            "false" if until_caught_up else None,
            str(int(executor.stall_timeout * 1000 / 3)),
        )
        while True:
            path = self._path(
                "changes",
                **position,
                prefix=prefix,
                type=record_type,
                follow=follow,
                heartbeat_ms=heartbeat_ms,
            )
            chunks, endpoint = await executor.run_with_endpoint(
                Call("GET", path, executor.io.chunks, stream=True)
            )
            partial = b""
            try:
                with translated_errors(endpoint):
                    async with aclosing(chunks):
                        async for chunk in chunks:
                            *lines, partial = (partial + chunk).split(b"\n")
                            for event in map(_event, lines):
                                if isinstance(event, Checkpoint):
                                    position = {"cursor": event.cursor}
                                else:
                                    reconnects = 0
                                yield event
                if until_caught_up:
                    return
            except AtollError as error:
                # A feed ends when its token expires. Reconnecting obtains a new token.
                if not (error.is_temporary or (isinstance(error, Rejected) and error.status == 401)):
                    raise
                endpoint.report(error)
                # A stalled node may still accept a new feed.
                if isinstance(error, Rejected) and error.code == "unavailable":
                    endpoint.is_healthy = False
            await executor.io.sleep(backoff(reconnects))
            reconnects += 1

    async def store_cursor(self, consumer: str, cursor: str) -> None:
        """Stores a checkpoint's cursor under a name. The cluster retains all later changes."""
        await self._executor.run(
            Call("PUT", self._path("consumers", consumer), lambda _: None, body={"cursor": cursor})
        )

    async def delete_consumer(self, consumer: str) -> None:
        """Deletes a named consumer."""
        await self._executor.run(Call("DELETE", self._path("consumers", consumer), lambda _: None))

    async def configure(self, settings: Mapping[str, Any]) -> None:
        """Changes the given settings, such as `{"conflict_policy": "siblings"}`."""
        await self._executor.run(Call("PUT", self._path(), lambda _: None, body=dict(settings)))

    def _scope(self, key: str) -> list[str]:
        return [scope_of(self._name, key)]

    def _path(self, *segments: str, **query: str | None) -> str:
        path = "/".join(["/v1/data", *map(_segment, [self._name, *segments])])
        encoded = urlencode(
            {name: value for name, value in query.items() if value is not None}, quote_via=quote
        )
        return f"{path}?{encoded}" if encoded else path

    async def _read(
        self, parse: Callable[[httpx.Response], T], collection: str, key: str, *part: str, **query: str
    ) -> T | None:
        try:
            return await self._executor.run(
                Call("GET", self._path(collection, key, *part, **query), parse, self._scope(key))
            )
        except Rejected as error:
            if error.code == "not_found":
                return None
            raise

    async def _pages(
        self, scopes: list[str], *segments: str, **query: str | None
    ) -> AsyncGenerator[Any, None]:
        after = None
        while True:
            page = await self._executor.run(
                Call("GET", self._path(*segments, **query, after=after), httpx.Response.json, scopes)
            )
            yield page
            if page["next"] is None:
                return
            if page["next"] == after:
                raise AtollError("the cursor of the listing did not advance")
            after = page["next"]


def _segment(name: str) -> str:
    # URL parsers and proxies resolve these segments, so the request would reach another resource.
    if name in ("", ".", ".."):
        raise ValueError(f"{name!r} cannot be part of a URL path: choose another name")
    return quote(name, safe="")


def _plural(record_type: str, allowed: object) -> str:
    if record_type not in get_args(allowed):
        raise ValueError(f"invalid record type {record_type!r}: use one of {get_args(allowed)}")
    return f"{record_type}s"


def _range(start: str | None, end: str | None, reverse: bool) -> dict[str, str | None]:
    return {"start": start, "end": end, "reverse": "true" if reverse else None}


def _expiration(fields: dict[str, Any]) -> datetime | None:
    return datetime.fromisoformat(text) if (text := fields.get("expires_at")) else None


def _siblings(fields: dict[str, Any]) -> list[Sibling]:
    return [
        from_json(Sibling, found, value=base64.b64decode(found["value_base64"]))
        for found in fields.get("siblings", [])
    ]


def _entry(record_type: RecordType, key: str, found: dict[str, Any]) -> Entry:
    siblings = _siblings(found)
    content_type = siblings[0].content_type if siblings else found.get("content_type", "")
    value: Any
    match record_type:
        case "register" if siblings:
            value = siblings[0].value
        case "register":
            value = found["value"].encode() if "value" in found else base64.b64decode(found["value_base64"])
        case "set":
            value = True
        case "flag":
            value = found["enabled"]
        case "sorted_set":
            value = found["score"]
        case _:
            value = found["value"]
    context = found.get("context", "")
    return Entry(key, value, found.get("etag", ""), _expiration(found), content_type, context, siblings)


def _versioned(field: str | None) -> Callable[[httpx.Response], Versioned[Any]]:
    return lambda response: Versioned(
        response.json()[field] if field else response.json(), response.headers.get("etag")
    )


def _register(response: httpx.Response) -> Register:
    etag, context = response.headers.get("etag", ""), response.headers.get("atoll-context", "")
    if response.status_code != 300:
        content_type = response.headers.get("content-type", "")
        merged_by = response.headers.get("atoll-merged-by")
        return Register(response.content, content_type, etag, context, [], merged_by)
    if error := response.json().get("merge_error"):
        raise MergeFailed(error["reason"], error["detail"])
    siblings = _siblings(response.json())
    return Register(siblings[0].value, siblings[0].content_type, etag, context, siblings)


def _event(line: bytes) -> Change | Checkpoint:
    event = json.loads(line)
    if event["event"] == "error":
        raise Rejected(event["status"], line)
    if event["event"] == "checkpoint":
        return from_json(Checkpoint, event)
    value = event.get("score", event.get("value"))
    if "value_base64" in event:
        value = base64.b64decode(event["value_base64"])
    elif event["type"] == "register" and value is not None:
        value = value.encode()
    part = event.get("member") or event.get("field") or event.get("version_id")
    return Change(event["op"], event["type"], event["key"], part, value, event, _expiration(event))
