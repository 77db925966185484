// One HTTP request and its response, with timeouts and cancellation.

import { concatenate } from "./encoding.js";
import { AtollError, ConnectionLost } from "./errors.js";
import type { HttpRequest, HttpResponse, Transport } from "./transport.js";

/** The owner of an exchange must call `close`. */
export class Exchange {
  private readonly cancellation = new AbortController();
  private readonly cancel = () => this.cancellation.abort();
  private isComplete = false;

  constructor(
    private readonly transport: Transport,
    private readonly endpoint: string,
    /** Maximum wait for the head of the response, and for each part of its body. */
    private readonly timeoutMs: number,
    private readonly signal?: AbortSignal,
  ) {
    signal?.addEventListener("abort", this.cancel);
  }

  send(
    request: Omit<HttpRequest, "endpoint" | "signal" | "connectTimeoutMs">,
  ): Promise<HttpResponse> {
    const { endpoint, timeoutMs } = this;
    const { signal } = this.cancellation;
    const connectTimeoutMs = timeoutMs / 2;
    return this.wait(this.transport.send({ ...request, endpoint, signal, connectTimeoutMs }));
  }

  /** Reads a body. The time that the caller spends between chunks does not count as a timeout. */
  async *chunks(response: HttpResponse): AsyncGenerator<Uint8Array> {
    const body = response.body[Symbol.asyncIterator]();
    while (true) {
      const chunk = await this.wait(body.next());
      if (chunk.done) break;
      yield chunk.value;
    }
    this.isComplete = true;
  }

  async bytes(response: HttpResponse): Promise<Uint8Array> {
    const chunks = [];
    for await (const chunk of this.chunks(response)) chunks.push(chunk);
    return concatenate(chunks);
  }

  /** Converts a transport or parsing error. */
  translate(cause: unknown): AtollError {
    if (cause instanceof AtollError) return cause;
    const isAborted = this.cancellation.signal.aborted;
    const hint = this.transport.hidesAttempts ? "; check the connection and cors.origins" : "";
    const reason = isAborted ? "the request timed out or was canceled" : `${cause}${hint}`;
    return new ConnectionLost(`no valid response from ${this.endpoint}: ${reason}`, { cause });
  }

  /** Closes the connection, unless the response has been read completely. */
  close(): void {
    this.signal?.removeEventListener("abort", this.cancel);
    if (!this.isComplete) this.cancel();
  }

  private async wait<T>(pending: Promise<T>): Promise<T> {
    const timer = setTimeout(this.cancel, this.timeoutMs);
    try {
      return await pending;
    } catch (error) {
      throw this.translate(error);
    } finally {
      clearTimeout(timer);
    }
  }
}
