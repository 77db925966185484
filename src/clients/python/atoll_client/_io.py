"""The only code that differs between the blocking and the asyncio client.

All logic is written once, as coroutines. The methods of `BlockingIO` block instead of suspending, so
`complete` can run those coroutines without an event loop.
"""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Generic, TypeVar, cast

import httpx

from ._router import Endpoint

T = TypeVar("T")


def complete(awaitable: Awaitable[T]) -> T:
    steps = awaitable.__await__()
    try:
        steps.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    steps.close()
    raise TypeError("an asynchronous token provider requires AsyncClient")


class Pools(Generic[T]):
    """One connection pool per endpoint. A replaced pool stays open until its requests complete."""

    def __init__(self, create: Callable[[], T]) -> None:
        self.create = create
        self.open: dict[tuple[Endpoint, float], T] = {}
        self.requests: Counter[T] = Counter()
        self.lock = threading.Lock()

    def acquire(self, endpoint: Endpoint) -> T:
        with self.lock:
            key = endpoint, endpoint.reconnected_at
            pool = self.open[key] = self.open.get(key) or self.create()
            self.requests[pool] += 1
            return pool

    def release(self, pool: T) -> list[T]:
        """Returns the pools that the caller must close."""
        with self.lock:
            self.requests -= Counter([pool])
            replaced = [(endpoint, at) for endpoint, at in self.open if at != endpoint.reconnected_at]
            return [self.open.pop(key) for key in replaced if not self.requests[self.open[key]]]


class BlockingIO:
    def __init__(self, **options: Any) -> None:
        self.http = httpx.Client(**options)
        self.pools = Pools(lambda: httpx.Client(**options))

    async def send(self, request: httpx.Request, endpoint: Endpoint) -> httpx.Response:
        pool = self.http if self.http.is_closed else self.pools.acquire(endpoint)
        try:
            return pool.send(request)
        finally:
            for unused in self.pools.release(pool):
                unused.close()

    async def stream(self, request: httpx.Request) -> httpx.Response:
        response = self.http.send(request, stream=True)
        if not response.is_success:
            response.read()
        return response

    async def chunks(self, response: httpx.Response) -> AsyncGenerator[bytes, None]:
        try:
            for chunk in response.iter_bytes():
                yield chunk
        finally:
            response.close()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def close(self) -> None:
        for pool in self.http, *self.pools.open.values():
            pool.close()


class AsyncIO:
    def __init__(self, **options: Any) -> None:
        self.http = httpx.AsyncClient(**options)
        self.pools = Pools(lambda: httpx.AsyncClient(**options))

    async def send(self, request: httpx.Request, endpoint: Endpoint) -> httpx.Response:
        pool = self.http if self.http.is_closed else self.pools.acquire(endpoint)
        try:
            return await pool.send(request)
        finally:
            for unused in self.pools.release(pool):
                await unused.aclose()

    async def stream(self, request: httpx.Request) -> httpx.Response:
        response = await self.http.send(request, stream=True)
        if not response.is_success:
            await response.aread()
        return response

    async def chunks(self, response: httpx.Response) -> AsyncGenerator[bytes, None]:
        try:
            async for chunk in response.aiter_bytes():
                yield chunk
        finally:
            await response.aclose()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        for pool in self.http, *self.pools.open.values():
            await pool.aclose()
