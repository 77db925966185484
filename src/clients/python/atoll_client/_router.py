"""Ranks endpoints by health and latency. Probes run in threads, for both kinds of client."""

import math
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterable

import httpx

from ._errors import AtollError, Rejected, Unreachable

# Minimum seconds between health probes. An idle client sends none.
PROBE_INTERVAL = 5.0
# Allows for a TLS handshake and a request between continents.
PROBE_TIMEOUT = 2.0
# Latency advantage that another region needs before the client moves there. Prevents flapping,
# which would make the client's preconditions race with replication.
SWITCH_MARGIN = 0.02
# Minimum age in seconds of a connection pool that is replaced after a failure. Limits handshakes.
RECONNECT_INTERVAL = 1.0
# Number of remembered redirects. Limits their memory to about a megabyte.
PLACEMENTS_MAX = 4096


class Endpoint:
    def __init__(self, url: str) -> None:
        self.url = url.strip().rstrip("/")
        if not self.url.startswith(("http://", "https://")) or not httpx.URL(self.url).host:
            raise ValueError(f"{url!r} is not an http:// or https:// URL")
        # The URL stands in for the region until the endpoint has reported it.
        self.region = self.url
        self.is_healthy = self.is_probed = False
        # Lowest observed duration of a probe.
        self.latency = PROBE_TIMEOUT
        # A new value replaces the connection pool, because established connections ignore DNS changes.
        self.reconnected_at = -math.inf

    def set_region(self, region: str) -> None:
        """Records the region to which the endpoint currently leads."""
        if region != self.region:
            self.reconnected_at, self.region, self.latency = time.monotonic(), region, PROBE_TIMEOUT

    def is_outside(self, regions: list[str]) -> bool:
        """Returns whether the endpoint is known to lead to a region outside a placement."""
        return bool(regions) and self.region not in (self.url, *regions)

    def probe(self, tls: ssl.SSLContext) -> None:
        try:
            response = httpx.get(f"{self.url}/health/region", verify=tls, timeout=PROBE_TIMEOUT)
            self.set_region(response.headers.get("atoll-region", self.region))
            self.latency = min(self.latency, response.elapsed.total_seconds())
            self.is_healthy = response.is_success
        except httpx.HTTPError:
            self.is_healthy = False
        finally:
            self.is_probed = True

    def report(self, error: AtollError) -> None:
        """Avoids an unresponsive endpoint until it passes a probe, and resolves a failing name again."""
        code = error.code if isinstance(error, Rejected) else ""
        if not code:
            self.is_healthy = False
        if code in ("", "unavailable") and time.monotonic() - self.reconnected_at >= RECONNECT_INTERVAL:
            self.reconnected_at = time.monotonic()


class Router:
    def __init__(self, urls: Iterable[str], tls: ssl.SSLContext) -> None:
        self.endpoints = [Endpoint(url) for url in urls]
        if not self.endpoints:
            raise ValueError("at least one endpoint is required")
        self.tls = tls
        self.current_region = ""
        self.probed_at = -math.inf
        # The regions of each namespace that has been redirected.
        self.placements: dict[str, list[str]] = {}

    def set_placement(self, namespace: str, regions: list[str]) -> None:
        if len(self.placements) >= PLACEMENTS_MAX:
            self.placements.clear()
        self.placements[namespace] = regions

    def refresh(self) -> bool:
        """Starts probes if they are due. Returns false while the first probes are in flight."""
        now = time.monotonic()
        if now - self.probed_at >= PROBE_INTERVAL:
            self.probed_at = now
            for endpoint in self.endpoints:
                threading.Thread(target=endpoint.probe, args=[self.tls], daemon=True).start()
        return all(endpoint.is_probed for endpoint in self.endpoints) or now - self.probed_at > PROBE_TIMEOUT

    def choose(
        self, namespace: str, failures: Counter[Endpoint], required: str | None, preferred: str | None
    ) -> Endpoint:
        """Returns the best endpoint among those with the fewest failures.

        Selects a region outside the namespace's placement only if there is no alternative.
        """
        placement = self.placements.get(namespace, [])
        current = placement[0] if placement else self.current_region
        preferred = next((found.region for found in self.endpoints if found.url == preferred), preferred)

        def rank(endpoint: Endpoint) -> tuple[float, ...]:
            margin = SWITCH_MARGIN * (endpoint.region != current)
            return (
                endpoint.is_outside(placement),
                failures[endpoint],
                not endpoint.is_healthy,
                endpoint.region != preferred,
                endpoint.latency + margin,
            )

        candidates = [
            endpoint for endpoint in self.endpoints if required in (None, endpoint.region, endpoint.url)
        ]
        if not candidates:
            raise Unreachable(f"cannot reach {required}: no endpoint currently leads to this region")
        best = min(candidates, key=rank)
        if not required and not placement and not failures:
            self.current_region = best.region
        return best
