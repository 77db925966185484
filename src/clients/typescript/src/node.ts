// The entry point for Node. It uses `node:http`, because `fetch` can neither replace its
// connections after a DNS failover nor report whether a request was sent.

import { randomFillSync } from "node:crypto";
import * as http from "node:http";
import * as https from "node:https";

import { BaseClient } from "./client.js";
import { Unreachable } from "./errors.js";
import type { ClientOptions } from "./executor.js";
import type { HttpRequest, HttpResponse, Transport } from "./transport.js";

export * from "./api.js";

/** Closes idle connections before a node or a load balancer does, which could interrupt a write. */
const IDLE_TIMEOUT_MS = 30_000;

export interface NodeClientOptions extends ClientOptions {
  /** The CAs to trust instead of Node's CAs, in PEM format. */
  ca?: string;
}

/** A client for a cluster. */
export class Client extends BaseClient {
  /**
   * Creates a client that connects on first use. Each endpoint is the URL of a node, a load
   * balancer or a global DNS name. A string can contain several endpoints, separated by commas.
   */
  constructor(endpoints: string | readonly string[], options: NodeClientOptions = {}) {
    super(endpoints, options, new NodeTransport(options.ca));
  }
}

class NodeTransport implements Transport {
  readonly hidesAttempts = false;
  /** One connection pool per endpoint. */
  private readonly agents = new Map<string, http.Agent>();

  constructor(private readonly ca: string | undefined) {}

  send(request: HttpRequest): Promise<HttpResponse> {
    const { endpoint, method, headers, signal } = request;
    const url = new URL(endpoint + request.path);
    const isSecure = url.protocol === "https:";
    const protocol = isSecure ? https : http;
    const pool =
      this.agents.get(endpoint) ??
      new protocol.Agent({ keepAlive: true, timeout: IDLE_TIMEOUT_MS });
    this.agents.set(endpoint, pool);
    const agent = request.needsNewConnection ? false : pool;
    return new Promise((resolve, reject) => {
      const outgoing = protocol.request(url, { method, headers, signal, agent, ca: this.ca });
      const giveUp = () => outgoing.destroy(new Error("the connection attempt timed out"));
      const connectTimer = setTimeout(giveUp, request.connectTimeoutMs);
      let isConnected = false;
      const onConnect = () => {
        isConnected = true;
        clearTimeout(connectTimer);
      };
      outgoing.on("socket", (socket) => {
        if (outgoing.reusedSocket) onConnect();
        else socket.once(isSecure ? "secureConnect" : "connect", onConnect);
      });
      outgoing.on("error", (cause) => {
        clearTimeout(connectTimer);
        reject(
          isConnected ? cause : new Unreachable(`cannot reach ${endpoint}: ${cause}`, { cause }),
        );
      });
      outgoing.on("response", (incoming) => {
        const header = (name: string) => incoming.headers[name]?.toString();
        resolve({ status: incoming.statusCode, header, body: incoming });
      });
      outgoing.end(request.body);
    });
  }

  reconnect(endpoint: string): void {
    const agent = this.agents.get(endpoint);
    if (!agent) return;
    this.agents.delete(endpoint);
    // Busy connections close when their requests complete.
    agent.maxFreeSockets = 0;
    for (const socket of Object.values(agent.freeSockets).flat()) socket.destroy();
  }

  fillRandom(bytes: Uint8Array): void {
    randomFillSync(bytes);
  }
}
