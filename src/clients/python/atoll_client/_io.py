"""The only code that differs between the blocking and the asyncio client.

All logic is written once, as coroutines. The methods of `BlockingIO` block instead of suspending, so
`complete` can run those coroutines without an event loop.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable
from typing import Any, TypeVar, cast

import httpx

T = TypeVar("T")


def complete(awaitable: Awaitable[T]) -> T:
    steps = awaitable.__await__()
    try:
        steps.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    steps.close()
    raise TypeError("an asynchronous token provider requires AsyncClient")


class BlockingIO:
    def __init__(self, **options: Any) -> None:
        self.http = httpx.Client(**options)

    async def send(self, request: httpx.Request, stream: bool) -> httpx.Response:
        response = self.http.send(request, stream=stream)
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
        self.http.close()


class AsyncIO:
    def __init__(self, **options: Any) -> None:
        self.http = httpx.AsyncClient(**options)

    async def send(self, request: httpx.Request, stream: bool) -> httpx.Response:
        response = await self.http.send(request, stream=stream)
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
        await self.http.aclose()
