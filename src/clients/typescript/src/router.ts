// Ranks endpoints by health and latency.

import { type AtollError, Unreachable, codeOf } from "./errors.js";
import { Exchange } from "./exchange.js";
import type { Transport } from "./transport.js";

/** Minimum time between health probes. An idle client sends none. */
const PROBE_INTERVAL_MS = 5000;
/** Allows for a TLS handshake and a request between continents. */
const PROBE_TIMEOUT_MS = 2000;
/**
 * Latency advantage that another region needs before the client moves there. Prevents flapping,
 * which would make the client's preconditions race with replication.
 */
const SWITCH_MARGIN_MS = 20;
/** Minimum age of a connection pool that is replaced after a failure. Limits handshakes. */
const RECONNECT_INTERVAL_MS = 1000;
/** Number of remembered redirects. Limits their memory to about a megabyte. */
const PLACEMENTS_MAX = 4096;

export class Endpoint {
  readonly url: string;
  /** The URL stands in for the region until the endpoint has reported it. */
  region: string;
  isHealthy = false;
  /** Lowest observed duration of a probe. */
  latencyMs = PROBE_TIMEOUT_MS;
  /** Settles when the most recent probe has ended. */
  probed = Promise.resolve();
  private reconnectedAt = -Infinity;

  constructor(
    url: string,
    private readonly transport: Transport,
  ) {
    this.url = this.region = url.trim().replace(/\/+$/, "");
    if (!/^https?:\/\/[^/?#@]+(\/[^?#]*)?$/.test(this.url) || !new URL(this.url).host) {
      throw new TypeError("an endpoint must be an http:// or https:// URL without credentials");
    }
  }

  /** Records the region to which the endpoint currently leads. */
  setRegion(region = this.region): void {
    if (region === this.region) return;
    this.region = region;
    this.latencyMs = PROBE_TIMEOUT_MS;
    this.reconnect();
  }

  /** Returns whether the endpoint is known to lead to a region outside a placement. */
  isOutside(regions: readonly string[]): boolean {
    return regions.length > 0 && this.region !== this.url && !regions.includes(this.region);
  }

  async probe(): Promise<void> {
    const started = performance.now();
    const exchange = new Exchange(this.transport, this.url, PROBE_TIMEOUT_MS);
    try {
      const request = {
        method: "GET",
        path: "/health/region",
        headers: {},
        needsNewConnection: true,
      };
      const response = await exchange.send(request);
      await exchange.bytes(response);
      this.setRegion(response.header("atoll-region"));
      this.latencyMs = Math.min(this.latencyMs, performance.now() - started);
      this.isHealthy = response.status === 200;
    } catch {
      this.isHealthy = false;
    } finally {
      exchange.close();
    }
  }

  /** Avoids an unresponsive endpoint until it passes a probe, and resolves a failing name again. */
  report(error: AtollError): void {
    const code = codeOf(error);
    if (!code) this.isHealthy = false;
    const isDue = performance.now() - this.reconnectedAt >= RECONNECT_INTERVAL_MS;
    if (isDue && (!code || code === "unavailable")) this.reconnect();
  }

  reconnect(): void {
    this.reconnectedAt = performance.now();
    this.transport.reconnect(this.url);
  }
}

/** The constraints under which one call selects its endpoints. */
export interface Route {
  namespace: string;
  failures: Map<Endpoint, number>;
  required?: string;
  preferred?: string;
}

export class Router {
  readonly endpoints: Endpoint[];
  /** The regions of each namespace that has been redirected. */
  readonly placements = new Map<string, string[]>();
  private currentRegion = "";
  private probedAt = -Infinity;
  private firstProbes?: Promise<unknown>;

  constructor(urls: readonly string[], transport: Transport) {
    if (urls.length === 0) throw new TypeError("at least one endpoint is required");
    this.endpoints = urls.map((url) => new Endpoint(url, transport));
  }

  setPlacement(namespace: string, regions: string[]): void {
    if (this.placements.size >= PLACEMENTS_MAX) this.placements.clear();
    this.placements.set(namespace, regions);
  }

  /** Starts probes if they are due. Waits only for the first probes. */
  async refresh(): Promise<void> {
    const now = performance.now();
    if (now - this.probedAt >= PROBE_INTERVAL_MS) {
      this.probedAt = now;
      for (const endpoint of this.endpoints) endpoint.probed = endpoint.probe();
    }
    this.firstProbes ??= Promise.all(this.endpoints.map(({ probed }) => probed));
    await this.firstProbes;
  }

  /**
   * Returns the best endpoint among those with the fewest failures. Selects a region outside the
   * namespace's placement only if there is no alternative.
   */
  choose({ namespace, failures, required, preferred }: Route): Endpoint {
    const placement = this.placements.get(namespace) ?? [];
    const current = placement[0] ?? this.currentRegion;
    const criteria: ((endpoint: Endpoint) => number | boolean)[] = [
      (endpoint) => endpoint.isOutside(placement),
      (endpoint) => failures.get(endpoint) ?? 0,
      (endpoint) => !endpoint.isHealthy,
      (endpoint) => endpoint.region !== preferred,
      (endpoint) => endpoint.latencyMs + (endpoint.region === current ? 0 : SWITCH_MARGIN_MS),
    ];
    const compare = (left: Endpoint, right: Endpoint) =>
      criteria.map((rank) => Number(rank(left)) - Number(rank(right))).find(Boolean) ?? 0;
    const candidates = this.endpoints.filter(
      ({ region, url }) => required === undefined || required === region || required === url,
    );
    const [best] = candidates.sort(compare);
    if (!best) {
      throw new Unreachable(`cannot reach ${required}: no endpoint currently leads to this region`);
    }
    if (!required && placement.length === 0 && failures.size === 0)
      this.currentRegion = best.region;
    return best;
  }
}
