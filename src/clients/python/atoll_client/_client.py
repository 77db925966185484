"""The clients, and the blocking facade of `AsyncNamespace`."""

import copy
import functools
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Iterator
from types import GenericAlias
from typing import Concatenate, ParamSpec, Self, TypeVar, Unpack

from ._config import Config, Consistency
from ._executor import Executor
from ._io import AsyncIO, BlockingIO, complete
from ._namespace import AsyncNamespace
from ._session import LISTING, Session

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    method: Callable[Concatenate[AsyncNamespace, P], Awaitable[T]],
) -> Callable[Concatenate["Namespace", P], T]:
    @functools.wraps(method)
    def call(self: "Namespace", /, *args: P.args, **kwargs: P.kwargs) -> T:
        return complete(method(self._inner, *args, **kwargs))

    return call


def _iterating(
    method: Callable[Concatenate[AsyncNamespace, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate["Namespace", P], Generator[T, None, None]]:
    @functools.wraps(method)
    def iterate(self: "Namespace", /, *args: P.args, **kwargs: P.kwargs) -> Generator[T, None, None]:
        items = method(self._inner, *args, **kwargs)
        try:
            while True:
                yield complete(anext(items))
        except StopAsyncIteration:
            return
        finally:
            complete(items.aclose())

    # Corrects the return type that `help` shows.
    signature = inspect.signature(method)
    returned = GenericAlias(Iterator, signature.return_annotation.__args__[0])
    vars(iterate)["__signature__"] = signature.replace(return_annotation=returned)
    return iterate


class Namespace:
    """A handle for a namespace or bucket, from `Client.namespace`.

    Methods raise the last `AtollError` once the timeout has elapsed, and permanent errors
    immediately.
    """

    def __init__(self, inner: AsyncNamespace) -> None:
        self._inner = inner

    get = _blocking(AsyncNamespace.get)
    get_siblings = _blocking(AsyncNamespace.get_siblings)
    resolve = _blocking(AsyncNamespace.resolve)
    counter = _blocking(AsyncNamespace.counter)
    bounded_counter = _blocking(AsyncNamespace.bounded_counter)
    flag = _blocking(AsyncNamespace.flag)
    contains = _blocking(AsyncNamespace.contains)
    field = _blocking(AsyncNamespace.field)
    score = _blocking(AsyncNamespace.score)
    size = _blocking(AsyncNamespace.size)
    read_many = _blocking(AsyncNamespace.read_many)
    write = _blocking(AsyncNamespace.write)
    batch = _blocking(AsyncNamespace.batch)
    keys = _iterating(AsyncNamespace.keys)
    entries = _iterating(AsyncNamespace.entries)
    members = _iterating(AsyncNamespace.members)
    fields = _iterating(AsyncNamespace.fields)
    scores = _iterating(AsyncNamespace.scores)
    search = _iterating(AsyncNamespace.search)
    watch = _iterating(AsyncNamespace.watch)
    store_cursor = _blocking(AsyncNamespace.store_cursor)
    delete_consumer = _blocking(AsyncNamespace.delete_consumer)
    configure = _blocking(AsyncNamespace.configure)


class BaseClient:
    _io: type[AsyncIO | BlockingIO]

    def __init__(self, endpoints: str | Iterable[str], **config: Unpack[Config]) -> None:
        """Creates a client that connects on first use. `Config` describes the options.

        Each endpoint is the URL of a node, a load balancer or a global DNS name. A string can
        contain several endpoints, separated by commas.
        """
        self._executor = Executor(
            endpoints.split(",") if isinstance(endpoints, str) else endpoints, config, self._io
        )

    def with_consistency(self, level: Consistency) -> Self:
        """Returns a client with the same session and another consistency level."""
        client = self._copy()
        client._executor.consistency = level
        return client

    def in_region(self, region: str) -> Self:
        """Returns a client with the same session that uses only the endpoints of `region`."""
        client = self._copy()
        client._executor.region = region
        return client

    def with_session(self, token: str = "") -> Self:
        """Returns a client with a separate session, which is new or continues from a `session_token`."""
        client = self._copy()
        client._executor.session = Session(token)
        return client

    def session_token(self) -> str:
        """Returns a token that covers everything this session has read or written."""
        return self._executor.session.header([LISTING], "")

    def _copy(self) -> Self:
        client = copy.copy(self)
        client._executor = copy.copy(self._executor)
        return client


class Client(BaseClient):
    """A blocking client for a cluster. Threads can share a client, but forked processes cannot."""

    _io = BlockingIO

    def namespace(self, name: str) -> Namespace:
        """Returns a handle for a namespace or bucket. Namespaces do not need to be created."""
        return Namespace(AsyncNamespace(self._executor, name))

    def close(self) -> None:
        """Closes the connections, which all derived clients share."""
        complete(self._executor.io.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncClient(BaseClient):
    """An asyncio client for a cluster. The tasks of one event loop can share a client."""

    _io = AsyncIO

    def namespace(self, name: str) -> AsyncNamespace:
        """Returns a handle for a namespace or bucket. Namespaces do not need to be created."""
        return AsyncNamespace(self._executor, name)

    async def close(self) -> None:
        """Closes the connections, which all derived clients share."""
        await self._executor.io.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
