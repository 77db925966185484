// The entry point for browsers and other platforms with `fetch`.

import { BaseClient } from "./client.js";
import type { ClientOptions } from "./executor.js";
import { FetchTransport } from "./transport.js";

export * from "./api.js";

/** A client for a cluster. The cluster must list the page's origin in `cors.origins`. */
export class Client extends BaseClient {
  /**
   * Creates a client that connects on first use. Each endpoint is the URL of a node, a load
   * balancer or a global DNS name. A string can contain several endpoints, separated by commas.
   */
  constructor(endpoints: string | readonly string[], options: ClientOptions = {}) {
    super(endpoints, options, new FetchTransport());
  }
}
