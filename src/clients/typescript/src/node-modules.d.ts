// The parts of Node's API that node.ts uses, so that the build needs no package except the
// compiler.

declare module "node:crypto" {
  function randomFillSync(bytes: Uint8Array): void;
}

declare module "node:http" {
  interface Socket {
    once(event: "connect" | "secureConnect", listener: () => void): void;
    destroy(): void;
  }

  class Agent {
    constructor(options: { keepAlive: boolean; timeout: number });
    maxFreeSockets: number;
    readonly freeSockets: Record<string, Socket[]>;
  }

  interface IncomingMessage extends AsyncIterable<Uint8Array> {
    readonly statusCode: number;
    readonly headers: Record<string, string | string[] | undefined>;
  }

  interface ClientRequest {
    readonly reusedSocket: boolean;
    on(event: "socket", listener: (socket: Socket) => void): void;
    on(event: "error", listener: (error: Error) => void): void;
    on(event: "response", listener: (response: IncomingMessage) => void): void;
    end(body?: string): void;
    destroy(error: Error): void;
  }

  interface RequestOptions {
    method: string;
    headers: Record<string, string>;
    signal: AbortSignal;
    agent: Agent | false;
    ca?: string;
  }

  function request(url: URL, options: RequestOptions): ClientRequest;
}

declare module "node:https" {
  export { Agent, request } from "node:http";
}
