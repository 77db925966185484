"""Settings of a client."""

from collections.abc import Awaitable, Callable
from typing import Literal, TypedDict

Consistency = Literal["eventual", "local_quorum", "global_quorum", "strong"]


class Config(TypedDict, total=False):
    """Keyword arguments of `Client` and `AsyncClient`.

    Attributes:
        credentials: An access key (`ID.SECRET`), an OpenID Connect token, or a function that returns
            either. The function is called before every attempt, and is responsible for caching and
            refreshing its token. `AsyncClient` also accepts a coroutine function.
        consistency: Overrides the default level of each namespace.
        preferred_region: Region to use while it is healthy, instead of the nearest region. The URL
            of an endpoint stands for that endpoint's region.
        timeout: Seconds after which a call starts no further attempt. Each attempt waits for a third
            of this time. Defaults to 15.
        ca_file: PEM file with the CAs to trust instead of the system's CAs.
    """

    credentials: str | Callable[[], str | Awaitable[str]] | None
    consistency: Consistency | None
    preferred_region: str | None
    timeout: float
    ca_file: str | None
