// The interface to a platform's HTTP stack, and its implementation with `fetch`.

export interface HttpRequest {
  endpoint: string;
  method: string;
  /** The path and the query. */
  path: string;
  headers: Record<string, string>;
  body?: string;
  signal: AbortSignal;
  connectTimeoutMs: number;
  /** Whether to resolve the host name again, if the platform allows that. */
  needsNewConnection: boolean;
}

export interface HttpResponse {
  /** 0 for a redirect whose content the platform hides. */
  status: number;
  /** Returns the header with this lowercase name. */
  header(name: string): string | undefined;
  body: AsyncIterable<Uint8Array>;
}

export interface Transport {
  /**
   * Whether the platform hides connection failures and repeats requests by itself, as browsers do.
   * A failure then never proves that a write had no effect.
   */
  readonly hidesAttempts: boolean;
  /** Sends a request without following redirects. Throws `Unreachable` only if nothing was sent. */
  send(request: HttpRequest): Promise<HttpResponse>;
  /** Closes the connections to an endpoint once they are idle, because they ignore DNS changes. */
  reconnect(endpoint: string): void;
  fillRandom(bytes: Uint8Array): void;
}

export class FetchTransport implements Transport {
  readonly hidesAttempts = true;

  async send({
    endpoint,
    method,
    path,
    headers,
    body,
    signal,
  }: HttpRequest): Promise<HttpResponse> {
    const isSameOrigin = new URL(endpoint).origin === globalThis.location?.origin;
    const response = await fetch(endpoint + path, {
      method,
      headers,
      body,
      signal,
      credentials: "omit",
      redirect: "manual",
      // Nodes forbid the caching of cross-origin responses. With `no-store`, Chromium would not
      // cache their preflights either.
      cache: isSameOrigin ? "no-store" : "default",
    });
    const header = (name: string) => response.headers.get(name) ?? undefined;
    return { status: response.status, header, body: chunks(response.body) };
  }

  /** Does nothing, because the browser manages its connections. */
  reconnect(): void {}

  fillRandom(bytes: Uint8Array): void {
    // Unlike `crypto.randomUUID`, this function is also available to pages without HTTPS.
    crypto.getRandomValues(bytes);
  }
}

/** Safari's streams are not iterable. */
async function* chunks(body: ReadableStream<Uint8Array> | null): AsyncGenerator<Uint8Array> {
  const reader = body?.getReader();
  while (reader) {
    const chunk = await reader.read();
    if (chunk.done) return;
    yield chunk.value;
  }
}
