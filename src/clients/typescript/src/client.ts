// The part of the client that all platforms share.

import { type ClientOptions, type Consistency, type Context, Executor } from "./executor.js";
import { Namespace } from "./namespace.js";
import { Router } from "./router.js";
import { LISTING, Session } from "./session.js";
import type { Transport } from "./transport.js";

const TIMEOUT_MS_DEFAULT = 15_000;

export abstract class BaseClient {
  // A field with this syntax is not printed when the client is logged, which would reveal
  // credentials.
  #context: Context;

  protected constructor(
    endpoints: string | readonly string[],
    options: ClientOptions,
    transport: Transport,
  ) {
    const { timeoutMs = TIMEOUT_MS_DEFAULT } = options;
    if (!(timeoutMs > 0)) throw new RangeError("timeoutMs must be a positive number");
    const urls = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
    const router = new Router(urls, transport);
    this.#context = { ...options, timeoutMs, transport, router, session: new Session() };
  }

  /** Returns a handle for a namespace or bucket. Namespaces do not need to be created. */
  namespace(name: string): Namespace {
    return new Namespace(new Executor(this.#context), name);
  }

  /** Returns a client with the same session and another consistency level. */
  withConsistency(consistency: Consistency): this {
    return this.derive({ consistency });
  }

  /** Returns a client with the same session that uses only the endpoints of `region`. */
  inRegion(region: string): this {
    return this.derive({ region });
  }

  /** Returns a client with a separate session, which is new or continues from a `sessionToken`. */
  withSession(token = ""): this {
    return this.derive({ session: new Session(token) });
  }

  /** Returns a token that covers everything this session has read or written. */
  sessionToken(): string {
    return this.#context.session.header([LISTING], "");
  }

  /**
   * Closes the idle connections, which all derived clients share. Idle connections do not keep a
   * process alive, so this call is optional.
   */
  close(): void {
    for (const endpoint of this.#context.router.endpoints) endpoint.reconnect();
  }

  private derive(changes: Partial<Context>): this {
    const context = this.#context;
    const urls = context.router.endpoints.map(({ url }) => url);
    // Skips the constructor of the subclass, which would create another transport.
    const client: this = Reflect.construct(
      BaseClient,
      [urls, {}, context.transport],
      this.constructor,
    );
    client.#context = { ...context, ...changes };
    return client;
  }
}
