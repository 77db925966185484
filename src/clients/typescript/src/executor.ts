// Retries and failover.
//
// Invariant: once a write may have run in a region, it runs in no other region, because outcomes
// replicate asynchronously. An endpoint can lead to another region at any time, so nodes enforce
// the invariant through `Atoll-Expect-Region`.
//
// A redirect only selects among the configured endpoints. Its URLs are never used, so a response
// cannot direct credentials or data to another server.

import { decodeText } from "./encoding.js";
import { AtollError, OutcomeUnknown, PreconditionFailed, Rejected, codeOf } from "./errors.js";
import { Exchange } from "./exchange.js";
import type { Endpoint, Route, Router } from "./router.js";
import type { Session } from "./session.js";
import type { HttpResponse, Transport } from "./transport.js";

/** Number of region changes that a call follows without backing off. */
const REDIRECTS_MAX = 2;
/** Limits the backoff to 1.6 s, so that a call resumes soon after a DNS failover. */
const BACKOFF_STEPS_MAX = 5;
/**
 * Every region rejects this value of `Atoll-Expect-Region`, and reports its name in the response.
 */
const UNKNOWN_REGION = "?";
/** Stands in for the body of a redirect, which `fetch` can hide. */
const HIDDEN_REDIRECT = JSON.stringify({
  code: "outside_placement",
  detail: "the endpoint redirected the request: add an endpoint in the namespace's placement",
});

export type Consistency = "eventual" | "local_quorum" | "global_quorum" | "strong";

export interface ClientOptions {
  /**
   * An access key (`ID.SECRET`), an OpenID Connect token, or a function that returns either. The
   * function is called before every attempt, and is responsible for caching and refreshing its
   * token.
   */
  credentials?: string | (() => string | Promise<string>);
  /** Overrides the default level of each namespace. */
  consistency?: Consistency;
  /** Region to use while it is healthy, instead of the nearest region. */
  preferredRegion?: string;
  /**
   * Time after which a call starts no further attempt. Each attempt waits for a third of this time.
   * Defaults to 15,000.
   */
  timeoutMs?: number;
}

/** The state of a client. Derived clients share the transport and the router. */
export interface Context extends ClientOptions {
  timeoutMs: number;
  transport: Transport;
  router: Router;
  session: Session;
  /** The only region that the client may use. */
  region?: string;
}

export interface Call {
  method: string;
  namespace: string;
  path: string;
  /** The records that the request depends on, if any. */
  scopes?: readonly string[];
  body?: string;
  idempotencyKey?: string;
  signal?: AbortSignal;
}

/** A complete response. */
export interface Reply extends Omit<HttpResponse, "body"> {
  body: Uint8Array;
}

/** A response whose body has not been read. The caller must close the exchange. */
export interface Stream {
  endpoint: Endpoint;
  exchange: Exchange;
  response: HttpResponse;
}

/** Sends one request of a call to an endpoint. */
type Attempt<T> = (endpoint: Endpoint, headers: Record<string, string>) => Promise<T>;

/**
 * Returns a delay with jitter that doubles from 50 ms to 5 s, and honors up to 30 s of
 * `Retry-After`.
 */
export function backoff(failures: number, retryAfterMs = 0): number {
  const jitter = Math.random() / 2;
  const exponential = Math.min(50 * 2 ** failures, 5000) * (1 - jitter);
  return Math.max(exponential, Math.min(retryAfterMs, 30_000) * (1 + jitter));
}

/** Waits until the time has elapsed or the signal is aborted. */
export function sleep(delayMs: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, signal?.aborted ? 0 : delayMs);
    signal?.addEventListener("abort", wake);
  });
}

export function throwIfAborted(signal?: AbortSignal): void {
  if (signal?.aborted) throw signal.reason;
}

export class Executor {
  private readonly attemptTimeoutMs: number;
  /** A feed is broken after three missed heartbeats. */
  readonly stallTimeoutMs: number;

  constructor(readonly context: Context) {
    this.attemptTimeoutMs = Math.min(Math.max(context.timeoutMs / 3, 10), 60_000);
    this.stallTimeoutMs = Math.max(this.attemptTimeoutMs, 1000);
  }

  /** Executes a call. A response that `parse` cannot process counts as a lost response. */
  run<T>(call: Call, parse: (reply: Reply) => T): Promise<T> {
    const { transport } = this.context;
    return this.retry(call, async (endpoint, headers) => {
      const exchange = new Exchange(transport, endpoint.url, this.attemptTimeoutMs, call.signal);
      try {
        const response = await exchange.send({ ...call, headers, needsNewConnection: false });
        await this.check(call, { endpoint, exchange, response });
        return parse({ ...response, body: await exchange.bytes(response) });
      } catch (error) {
        throw exchange.translate(error);
      } finally {
        exchange.close();
      }
    });
  }

  /** Executes a call whose response is a stream. */
  open(call: Call): Promise<Stream> {
    const { transport } = this.context;
    return this.retry(call, async (endpoint, headers) => {
      const exchange = new Exchange(transport, endpoint.url, this.stallTimeoutMs, call.signal);
      try {
        const response = await exchange.send({ ...call, headers, needsNewConnection: true });
        const stream = { endpoint, exchange, response };
        await this.check(call, stream);
        return stream;
      } catch (error) {
        exchange.close();
        throw exchange.translate(error);
      }
    });
  }

  private async retry<T>(call: Call, attempt: Attempt<T>): Promise<T> {
    const { router, timeoutMs, region: required, preferredRegion: preferred } = this.context;
    const deadline = performance.now() + timeoutMs;
    const route: Route = { namespace: call.namespace, failures: new Map(), required, preferred };
    const failuresOf = (endpoint: Endpoint) => route.failures.get(endpoint) ?? 0;
    let endpoint = await this.choose(call, route);
    let uncertainRegion: string | undefined;
    let redirects = 0;
    const outsideRegions = new Set<string>();
    try {
      while (true) {
        const names = [route.required, endpoint.region];
        const region = names.find((name) => name && name !== endpoint.url) ?? UNKNOWN_REGION;
        const headers = await this.headers(call, region, uncertainRegion);
        throwIfAborted(call.signal);
        let error: AtollError;
        try {
          return await attempt(endpoint, headers);
        } catch (caught) {
          if (!(caught instanceof AtollError)) throw caught;
          error = caught;
        }
        if (call.idempotencyKey && region !== UNKNOWN_REGION && this.mayHaveRun(error)) {
          uncertainRegion ??= region;
          route.required = uncertainRegion;
        }
        throwIfAborted(call.signal);
        endpoint.report(error);
        const hasMoved = this.followRedirect(error, endpoint, route, outsideRegions);
        if (hasMoved && redirects < REDIRECTS_MAX) {
          redirects++;
          endpoint = await this.choose(call, route);
          continue;
        }
        if (!error.isTemporary && !hasMoved) throw error;
        // A rate limit is no reason to change regions.
        const isRateLimited = error instanceof Rejected && error.status === 429;
        if (!isRateLimited) {
          route.failures.set(endpoint, failuresOf(endpoint) + 1);
          endpoint = await this.choose(call, route);
        }
        const steps = Math.min(failuresOf(endpoint), BACKOFF_STEPS_MAX);
        const retryAfterMs = error instanceof Rejected ? error.retryAfterMs : 0;
        const delayMs = steps > 0 || isRateLimited ? backoff(steps, retryAfterMs) : 0;
        if (performance.now() + delayMs >= deadline) {
          // The placement may have moved to other regions.
          router.placements.delete(call.namespace);
          throw error;
        }
        await sleep(delayMs, call.signal);
      }
    } catch (error) {
      // The region stores these rejections as the outcome of the idempotency key.
      const isStored = ["precondition_failed", "sold_out"].includes(codeOf(error));
      if (call.idempotencyKey && uncertainRegion && !isStored) {
        throw new OutcomeUnknown(uncertainRegion, call.idempotencyKey, error);
      }
      throw error;
    }
  }

  /**
   * A browser repeats a request if its connection breaks, so a temporary rejection can be the
   * response to the repeat of a write that has been applied.
   */
  private mayHaveRun(error: AtollError): boolean {
    return error.mayHaveRun || (this.context.transport.hidesAttempts && error.isTemporary);
  }

  /**
   * Records a placement's regions, and adds the endpoint's region to the call's `outsideRegions`.
   * Returns whether the next attempt can reach a better region.
   */
  private followRedirect(
    error: AtollError,
    endpoint: Endpoint,
    route: Route,
    outsideRegions: Set<string>,
  ): boolean {
    if (!(error instanceof Rejected) || error.code !== "outside_placement") {
      return codeOf(error) === "wrong_region";
    }
    const { router } = this.context;
    outsideRegions.add(endpoint.region);
    const isCandidate = (region: string) => !outsideRegions.has(region);
    let { regions } = error;
    if (regions.length === 0) {
      // The redirect is hidden, so find the placement by elimination.
      const remembered = router.placements.get(route.namespace) ?? [];
      regions = remembered.filter(isCandidate);
    }
    if (regions.length === 0) {
      // The placement is unknown, or has moved to a region that an earlier call eliminated.
      const configured = router.endpoints.map(({ region }) => region);
      regions = configured.filter(isCandidate);
    }
    if (regions.length === 0) {
      router.placements.delete(route.namespace);
      return false;
    }
    router.setPlacement(route.namespace, regions);
    return !router.choose(route).isOutside(regions);
  }

  private async choose(call: Call, route: Route): Promise<Endpoint> {
    const { router, transport } = this.context;
    await router.refresh();
    if (call.idempotencyKey && transport.hidesAttempts) {
      // The write cannot fail over once it has been attempted, so it waits for a probe in flight.
      await router.choose(route).probed;
    }
    return router.choose(route);
  }

  /** Records the region and the session token of a response, and throws if it is an error. */
  private async check(call: Call, { endpoint, exchange, response }: Stream): Promise<void> {
    const { status, header } = response;
    const region = header("atoll-region");
    if (status === 421) endpoint.setRegion(region);
    // 404 and 412 responses also have a token.
    const token = header("atoll-session");
    if (token && region) this.context.session.observe(call.scopes ?? [], region, token);
    if (status === 0) throw new Rejected(307, HIDDEN_REDIRECT);
    // 300 carries the siblings of a register.
    if (status <= 300) return;
    const body = decodeText(await exchange.bytes(response));
    const kind = status === 412 ? PreconditionFailed : Rejected;
    throw new kind(status, body, header("retry-after"));
  }

  private async headers(
    call: Call,
    region: string,
    earlier?: string,
  ): Promise<Record<string, string>> {
    const { credentials, consistency, session } = this.context;
    const token = typeof credentials === "function" ? await credentials() : credentials;
    const values = {
      authorization: token && `Bearer ${token.trim()}`,
      "content-type": call.body && "application/json",
      "idempotency-key": call.idempotencyKey,
      // Browsers do not let a library set `User-Agent`.
      "atoll-client": "typescript",
      "atoll-consistency": call.scopes && consistency,
      "atoll-expect-region": (call.scopes ?? this.context.region) && region,
      "atoll-retry": earlier,
      "atoll-session": call.scopes && session.header(call.scopes, region),
      // The node must time out first, because its response reports whether a write was committed.
      "atoll-timeout-ms": String(Math.floor(this.attemptTimeoutMs * 0.75)),
    };
    const headers: Record<string, string> = {};
    for (const [name, value] of Object.entries(values)) {
      if (!value) continue;
      // The platform's error would quote the value, which can be a secret.
      if (/[^ -~]/.test(value)) throw new TypeError(`the ${name} header must be printable ASCII`);
      headers[name] = value.trim();
    }
    return headers;
  }
}
