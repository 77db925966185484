"""Retries and failover.

Invariant: once a write may have run in a region, it runs in no other region, because outcomes
replicate asynchronously. An endpoint can lead to another region at any time, so nodes enforce
the invariant through `Atoll-Expect-Region`.

A redirect only selects among the configured endpoints. Its URLs are never used, so a response cannot
direct credentials or data to another server.
"""

import contextlib
import inspect
import random
import ssl
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import httpx

from ._config import Config
from ._errors import AtollError, ConnectionLost, OutcomeUnknown, PreconditionFailed, Rejected, Unreachable
from ._io import AsyncIO, BlockingIO
from ._router import Endpoint, Router
from ._session import Session

T = TypeVar("T")

# Number of region changes that a call follows without backing off.
REDIRECTS_MAX = 2
# Limits the backoff to 1.6 s, so that a call resumes soon after a DNS failover.
BACKOFF_STEPS_MAX = 5
# Every region rejects this value of `Atoll-Expect-Region`, and reports its name in the response.
UNKNOWN_REGION = "?"


def backoff(failures: int, retry_after: float = 0) -> float:
    """Returns a delay with jitter that doubles from 50 ms to 5 s, and honors up to 30 s of `Retry-After`."""
    jitter = random.random() / 2
    return max(min(0.05 * (1 << min(failures, 20)), 5) * (1 - jitter), min(retry_after, 30) * (1 + jitter))


@contextlib.contextmanager
def translated_errors(endpoint: Endpoint) -> Iterator[None]:
    """Converts transport and parsing errors."""
    try:
        yield
    except (httpx.ConnectError, httpx.ConnectTimeout) as error:
        raise Unreachable(f"cannot reach {endpoint.url}: {error!r}") from error
    except (httpx.HTTPError, OSError, ValueError, KeyError, TypeError) as error:
        raise ConnectionLost(f"no valid response from {endpoint.url}: {error!r}") from error


@dataclass
class Call(Generic[T]):
    method: str
    path: str
    parse: Callable[[httpx.Response], T]
    # The records that the request depends on, if any.
    scopes: Sequence[str] = ()
    body: Any = None
    idempotency_key: str | None = None
    stream: bool = False

    @property
    def namespace(self) -> str:
        return self.path.removeprefix("/v1/data/").partition("/")[0]


class Executor:
    def __init__(self, endpoints: Iterable[str], config: Config, io: type[AsyncIO | BlockingIO]) -> None:
        if unknown := config.keys() - Config.__annotations__.keys():
            raise TypeError(f"unknown options: {', '.join(unknown)}")
        tls = ssl.create_default_context(cafile=config.get("ca_file"))
        self.config = config
        self.router = Router(endpoints, tls)
        self.session = Session()
        self.region: str | None = None
        self.consistency = config.get("consistency")
        self.idempotency_header = "idempotency-key"
        self.timeout = config.get("timeout", 15)
        self.attempt_timeout = min(max(self.timeout / 3, 0.01), 60)
        # A feed is broken after three missed heartbeats.
        self.stall_timeout = max(self.attempt_timeout, 1)
        self.io = io(
            verify=tls,
            # Each watch holds a connection, so a limit would let watches starve other calls.
            limits=httpx.Limits(max_connections=None, max_keepalive_connections=20),
            headers={
                "user-agent": "atoll-python",
                # Compressing proxies weaken entity tags.
                "accept-encoding": "identity",
                # The node must time out first, because its response reports whether a write was committed.
                "atoll-timeout-ms": str(int(self.attempt_timeout * 750)),
            },
        )

    async def run(self, call: Call[T]) -> T:
        return (await self.run_with_endpoint(call))[0]

    async def run_with_endpoint(self, call: Call[T]) -> tuple[T, Endpoint]:
        """Returns the parsed response and the endpoint that sent it."""
        deadline = time.monotonic() + self.timeout
        failures: Counter[Endpoint] = Counter()
        endpoint = await self.choose(call, failures, self.region)
        uncertain_region = None
        required, redirects = self.region, 0
        try:
            while True:
                names = required, endpoint.region
                region = next((name for name in names if name and name != endpoint.url), UNKNOWN_REGION)
                try:
                    return await self.attempt(call, endpoint, region, uncertain_region), endpoint
                except AtollError as error:
                    endpoint.report(error)
                    has_moved = isinstance(error, Rejected) and error.code == "wrong_region"
                    if isinstance(error, Rejected) and error.regions:
                        self.router.set_placement(call.namespace, error.regions)
                        best = await self.choose(call, failures, required)
                        has_moved = not best.is_outside(error.regions)
                    if has_moved and redirects < REDIRECTS_MAX:
                        redirects += 1
                        endpoint = await self.choose(call, failures, required)
                        continue
                    if error.may_have_run and region != UNKNOWN_REGION:
                        uncertain_region = uncertain_region or region
                        required = uncertain_region if call.idempotency_key else required
                    if not (error.is_temporary or has_moved):
                        raise
                    # A rate limit is no reason to change regions.
                    is_rate_limited = isinstance(error, Rejected) and error.status == 429
                    if not is_rate_limited:
                        failures[endpoint] += 1
                        endpoint = await self.choose(call, failures, required)
                    delay = (
                        backoff(min(failures[endpoint], BACKOFF_STEPS_MAX), error.retry_after)
                        if failures[endpoint] or is_rate_limited
                        else 0
                    )
                    if time.monotonic() + delay >= deadline:
                        # The placement may have moved to other regions.
                        self.router.placements.pop(call.namespace, None)
                        raise
                await self.io.sleep(delay)
        except Exception as error:
            # The region stores these rejections as the outcome of the idempotency key.
            is_stored = isinstance(error, Rejected) and error.code in ("precondition_failed", "sold_out")
            if call.idempotency_key and uncertain_region and not is_stored:
                raise OutcomeUnknown(uncertain_region, call.idempotency_key) from error
            raise

    async def choose(self, call: Call[T], failures: Counter[Endpoint], region: str | None) -> Endpoint:
        while not self.router.refresh():
            await self.io.sleep(0.005)
        return self.router.choose(call.namespace, failures, region, self.config.get("preferred_region"))

    async def attempt(self, call: Call[T], endpoint: Endpoint, region: str, earlier: str | None) -> T:
        request = self.io.http.build_request(
            call.method,
            endpoint.url + call.path,
            json=call.body,
            headers=await self.headers(call, region, earlier),
            timeout=httpx.Timeout(
                self.stall_timeout if call.stream else self.attempt_timeout, connect=self.attempt_timeout / 2
            ),
        )
        with translated_errors(endpoint):
            response = await (self.io.stream(request) if call.stream else self.io.send(request, endpoint))
            if response.status_code == 421:
                endpoint.set_region(response.headers.get("atoll-region", endpoint.region))
            # 404 and 412 responses also have a token.
            if token := response.headers.get("atoll-session"):
                self.session.observe(call.scopes, response.headers["atoll-region"], token)
            # 300 carries the siblings of a register.
            if response.status_code <= 300:
                return call.parse(response)
        kind = PreconditionFailed if response.status_code == 412 else Rejected
        raise kind(response.status_code, response.content, response.headers.get("retry-after", ""))

    async def headers(self, call: Call[T], region: str, earlier: str | None) -> dict[str, str]:
        credentials = self.config.get("credentials")
        provided = credentials() if callable(credentials) else credentials
        token = await provided if inspect.isawaitable(provided) else provided
        headers = {
            "authorization": token and f"Bearer {token.strip()}",
            self.idempotency_header: call.idempotency_key,
            "atoll-retry": call.idempotency_key and earlier,
            "atoll-session": self.session.header(call.scopes, region) if call.scopes else None,
            "atoll-expect-region": region if call.scopes or self.region else None,
            # Each attempt to open a stream resolves the host name again.
            "connection": "close" if call.stream else None,
            "atoll-consistency": self.consistency if call.scopes else None,
        }
        for name, value in headers.items():
            # The error from httpx would quote the value, which can be a secret.
            if value and not (value.isascii() and value.isprintable()):
                raise ValueError(f"the {name} header must be printable ASCII")
        return {name: value.strip() for name, value in headers.items() if value}
