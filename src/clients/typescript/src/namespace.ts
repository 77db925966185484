// Reads, writes, listings and watches in one namespace.

import { type Json, compareNames, stringifyJson } from "./encoding.js";
import { AtollError, Rejected, codeOf } from "./errors.js";
import {
  type Call,
  type Executor,
  type Stream,
  backoff,
  sleep,
  throwIfAborted,
} from "./executor.js";
import { LISTING, SEARCH, scopeOf } from "./session.js";
import {
  type Change,
  type Checkpoint,
  type CollectionSize,
  type CollectionType,
  type Entry,
  type ListedKey,
  type ObjectInfo,
  type Read,
  type RecordType,
  type Register,
  type ScoredMember,
  type Sibling,
  type ValueType,
  type Versioned,
  type WriteResult,
  jsonOf,
  replyToEntry,
  toDate,
  toEntry,
  toEvent,
  toObjectInfo,
  toWriteResult,
} from "./values.js";
import { Write } from "./write.js";

/** Number of results per request in a listing with a larger `limit`. */
const PAGE_SIZE_MAX = 1000;

export interface CallOptions {
  /** Cancels the call. A write that may have been sent then fails with `OutcomeUnknown`. */
  signal?: AbortSignal;
}

export interface WriteOptions extends CallOptions {
  /**
   * Up to 128 characters, and random by default. For 24 hours, a repeat with the same key in the
   * same region returns the first outcome.
   */
  idempotencyKey?: string;
}

export interface RangeOptions extends CallOptions {
  /** Inclusive lower bound in byte order, in either direction. */
  start?: string;
  /** Exclusive upper bound in byte order, in either direction. */
  end?: string;
  reverse?: boolean;
  /** Maximum total number of results. */
  limit?: number;
}

export interface ListOptions extends RangeOptions {
  prefix?: string;
}

export interface ScoreOptions extends CallOptions {
  /** Lowest score, inclusive. */
  min?: number;
  /** Highest score, inclusive. */
  max?: number;
  /** Starts with the highest score. */
  reverse?: boolean;
  /** Maximum total number of members. */
  limit?: number;
}

export interface WatchOptions extends CallOptions {
  /** Defaults to `now`. */
  start?: "now" | "snapshot" | Date;
  /** Resumes from a checkpoint instead. A cursor does not record the filters. */
  cursor?: string;
  /** Resumes from the cursor that `storeCursor` stored under this name instead. */
  consumer?: string;
  prefix?: string;
  type?: RecordType | "object";
  /** Stops after the changes that exist now. */
  untilCaughtUp?: boolean;
}

/** Query parameters. Undefined values are omitted. */
type Query = Record<string, string | number | boolean | undefined>;

/** The results of `readMany`, typed by position. */
type Entries<T extends readonly Read[]> = {
  -readonly [I in keyof T]: Entry<T[I]["type"]> | undefined;
};

/**
 * A handle for a namespace or bucket, from `Client.namespace`.
 *
 * Methods throw the last `AtollError` once the timeout has elapsed, and permanent errors
 * immediately. Listings fetch their pages on demand.
 */
export class Namespace {
  readonly #executor: Executor;

  constructor(
    executor: Executor,
    readonly name: string,
  ) {
    this.#executor = executor;
  }

  /** Reads a register. Throws `MergeFailed` if the namespace's merge handler failed. */
  get(key: string, options?: CallOptions): Promise<Register | undefined> {
    return this.read("register", [key], options);
  }

  /** Reads a register without running the namespace's merge handler. */
  getSiblings(key: string, options?: CallOptions): Promise<Register | undefined> {
    return this.read("register", [key], options, { siblings: true });
  }

  /**
   * Reads a register. If it has siblings, replaces them with the result of `merge`. The merged
   * value has no TTL. Versions that arrive in the meantime remain as siblings.
   */
  async resolve(
    key: string,
    merge: (siblings: Sibling[]) => Uint8Array | Promise<Uint8Array>,
    options?: CallOptions,
  ): Promise<Uint8Array | undefined> {
    const register = await this.getSiblings(key, options);
    if (!register?.siblings.length) return register?.value;
    const merged = await merge(register.siblings);
    const write = Write.put(key, merged)
      .contentType(register.contentType)
      .context(register.context);
    await this.write(write, options);
    return merged;
  }

  /** Reads a counter, which is 0 if it does not exist. */
  async counter(key: string, options?: CallOptions): Promise<Versioned<bigint>> {
    const call = this.call("GET", ["counters", key], {}, options, [key]);
    return this.#executor.run(call, (reply) => replyToEntry("counter", reply));
  }

  boundedCounter(key: string, options?: CallOptions): Promise<Versioned<bigint> | undefined> {
    return this.read("bounded_counter", [key], options);
  }

  flag(key: string, options?: CallOptions): Promise<Versioned<boolean> | undefined> {
    return this.read("flag", [key], options);
  }

  /** Returns whether a set contains `member`. */
  async contains(key: string, member: string, options?: CallOptions): Promise<boolean> {
    return (await this.read("set", [key, member], options)) !== undefined;
  }

  /** Reads a field of a map. */
  field(key: string, field: string, options?: CallOptions): Promise<Versioned<Json> | undefined> {
    return this.read("map", [key, field], options);
  }

  /** Reads the score of a member of a sorted set. */
  score(
    key: string,
    member: string,
    options?: CallOptions,
  ): Promise<Versioned<number> | undefined> {
    return this.read("sorted_set", [key, member], options);
  }

  /** Counts the members or fields of a collection, which is empty if it does not exist. */
  async size(type: CollectionType, key: string, options?: CallOptions): Promise<CollectionSize> {
    const call = this.call("GET", [`${type}s`, key], { size: true }, options, [key]);
    const { size, expires_at } = await this.#executor.run(call, jsonOf);
    return { size, expiresAt: toDate(expires_at) };
  }

  /**
   * Reads up to 1000 values in one request, and returns them in the same order. A missing value is
   * undefined, even for a counter. Keys that share a hash tag are read atomically.
   */
  async readMany<T extends readonly Read[] | []>(
    reads: T,
    options?: CallOptions,
  ): Promise<Entries<T>> {
    const records: readonly Read[] = reads;
    if (records.length === 0) return [] as unknown as Entries<T>;
    const keys = records.map(({ key }) => key);
    const call = this.call("POST", ["read"], {}, options, keys);
    return this.#executor.run({ ...call, body: stringifyJson({ records }) }, (reply) => {
      const { results } = jsonOf(reply);
      const toResult = ({ type }: Read, index: number) =>
        results[index].found ? toEntry(type, results[index]) : undefined;
      return records.map(toResult) as Entries<T>;
    });
  }

  /** Applies one write, like a `batch` of one. */
  async write(write: Write, options?: WriteOptions): Promise<WriteResult> {
    const [result] = await this.batch([write], options);
    return result!;
  }

  /**
   * Applies writes atomically. All keys must be equal or share a hash tag, as in `{ann}:cart`.
   *
   * @throws PreconditionFailed if a condition does not hold. No write was applied.
   * @throws OutcomeUnknown if either all or none of the writes were applied.
   */
  async batch(writes: readonly Write[], options: WriteOptions = {}): Promise<WriteResult[]> {
    const operations = writes.map(({ operation }) => operation);
    const [first] = operations;
    if (!first) return [];
    // Rejects a key that could not be read back.
    segment(first.key);
    const call = {
      ...this.call("POST", ["batch"], {}, options, [first.key]),
      body: stringifyJson({ operations }),
      idempotencyKey: options.idempotencyKey || this.randomKey(),
    };
    return this.#executor.run(call, (reply) => {
      const { results } = jsonOf(reply);
      return operations.map(({ type }, index) => toWriteResult(type, results[index]));
    });
  }

  /** Lists the keys of one record type in byte order. */
  keys(type: RecordType, options: ListOptions = {}): AsyncGenerator<ListedKey, void> {
    const query = { prefix: options.prefix, ...range(options) };
    return this.list([`${type}s`], query, options, (page) =>
      page.keys.map(({ key, size }: ListedKey) => ({ key, size })),
    );
  }

  /** Lists the keys and values of one record type in byte order. */
  entries<T extends ValueType>(
    type: T,
    options: ListOptions = {},
  ): AsyncGenerator<[key: string, entry: Entry<T>], void> {
    const query = { prefix: options.prefix, values: true, ...range(options) };
    return this.list([`${type}s`], query, options, (page) =>
      page.keys.map((fields: any) => [fields.key, toEntry(type, fields)]),
    );
  }

  /** Lists the members of a set in byte order. */
  members(key: string, options: RangeOptions = {}): AsyncGenerator<string, void> {
    return this.list(["sets", key], range(options), options, (page) => page.members);
  }

  /** Lists the names and values of a map's fields in byte order. */
  fields(
    key: string,
    options: RangeOptions = {},
  ): AsyncGenerator<[name: string, value: Json], void> {
    const direction = options.reverse ? -1 : 1;
    return this.list(["maps", key], range(options), options, (page) =>
      // JavaScript objects move numeric names to the front.
      Object.entries<Json>(page.fields).sort(
        ([left], [right]) => direction * compareNames(left, right),
      ),
    );
  }

  /**
   * Lists a sorted set by score, and then by member. The top ten are `{ reverse: true, limit: 10
   * }`.
   */
  scores(key: string, options: ScoreOptions = {}): AsyncGenerator<ScoredMember, void> {
    const query = {
      min: options.min === -Infinity ? undefined : options.min,
      max: options.max === Infinity ? undefined : options.max,
      reverse: options.reverse || undefined,
    };
    return this.list(["sorted_sets", key], query, options, (page) =>
      page.members.map(({ member, score, expires_at }: any) => ({
        member,
        score: Number(score),
        expiresAt: toDate(expires_at),
      })),
    );
  }

  /**
   * Finds the objects that match a query, such as `tag.env=prod size>=1MiB`. The bucket must have
   * the `search_index` setting.
   */
  search(
    query: string,
    options: CallOptions & { prefix?: string } = {},
  ): AsyncGenerator<ObjectInfo, void> {
    const parameters = { q: query, prefix: options.prefix };
    return this.list(["search"], parameters, options, (page) => page.objects.map(toObjectInfo));
  }

  /**
   * Streams the change feed, and resumes it in any region after a failure.
   *
   * The feed opens when iteration starts, and its first event is a checkpoint. Changes can repeat
   * after a reconnect. After `Rejected` with the code `cursor_expired`, start from a snapshot. To
   * stop the feed, leave the loop or abort the signal.
   */
  async *watch(options: WatchOptions = {}): AsyncGenerator<Change | Checkpoint, void> {
    const { start, cursor, consumer, prefix, type, untilCaughtUp, signal } = options;
    const follow = untilCaughtUp ? false : undefined;
    const heartbeat_ms = Math.floor(this.#executor.stallTimeoutMs / 3);
    let position: Query = {
      from: start instanceof Date ? start.toISOString() : start,
      cursor,
      consumer,
    };
    let reconnects = 0;
    while (true) {
      const query = { ...position, prefix, type, follow, heartbeat_ms };
      const stream = await this.#executor.open(this.call("GET", ["changes"], query, options));
      try {
        for await (const event of events(stream)) {
          throwIfAborted(signal);
          if (event.event === "checkpoint") position = { cursor: event.cursor };
          else reconnects = 0;
          yield event;
        }
        if (untilCaughtUp) return;
      } catch (error) {
        throwIfAborted(signal);
        // A feed ends when its token expires. Reconnecting obtains a new token.
        const hasExpired = error instanceof Rejected && error.status === 401;
        if (!(error instanceof AtollError && (error.isTemporary || hasExpired))) throw error;
        stream.endpoint.report(error);
        // A stalled node may still accept a new feed.
        if (codeOf(error) === "unavailable") stream.endpoint.isHealthy = false;
      } finally {
        stream.exchange.close();
      }
      await sleep(backoff(reconnects++), signal);
    }
  }

  /** Stores a checkpoint's cursor under a name. The cluster retains all later changes. */
  async storeCursor(consumer: string, cursor: string, options?: CallOptions): Promise<void> {
    const call = this.call("PUT", ["consumers", consumer], {}, options);
    await this.#executor.run({ ...call, body: stringifyJson({ cursor }) }, () => {});
  }

  /** Deletes a named consumer. */
  async deleteConsumer(consumer: string, options?: CallOptions): Promise<void> {
    await this.#executor.run(this.call("DELETE", ["consumers", consumer], {}, options), () => {});
  }

  /** Changes the given settings, such as `{ conflict_policy: "siblings" }`. */
  async configure(settings: Record<string, Json>, options?: CallOptions): Promise<void> {
    const call = this.call("PUT", [], {}, options);
    await this.#executor.run({ ...call, body: stringifyJson(settings) }, () => {});
  }

  /** Builds a call. `keys` are the records whose session tokens apply. */
  private call(
    method: string,
    segments: readonly string[],
    query: Query,
    { signal }: CallOptions = {},
    keys?: readonly string[],
  ): Call {
    const parameters = Object.entries(query).flatMap(([name, value]) =>
      value === undefined ? [] : `${name}=${encodeURIComponent(value)}`,
    );
    const resource = `/v1/data/${[this.name, ...segments].map(segment).join("/")}`;
    const path = parameters.length > 0 ? `${resource}?${parameters.join("&")}` : resource;
    const scopes = keys?.map((key) => scopeOf(this.name, key));
    return { method, namespace: this.name, path, scopes, signal };
  }

  private async read<T extends RecordType>(
    type: T,
    names: [key: string, ...part: string[]],
    options?: CallOptions,
    query: Query = {},
  ): Promise<Entry<T> | undefined> {
    const call = this.call("GET", [`${type}s`, ...names], query, options, [names[0]]);
    try {
      return await this.#executor.run(call, (reply) => replyToEntry(type, reply));
    } catch (error) {
      if (codeOf(error) === "not_found") return undefined;
      throw error;
    }
  }

  private async *list<T>(
    segments: [collection: string, ...key: string[]],
    query: Query,
    options: CallOptions & { limit?: number },
    itemsOf: (page: any) => T[],
  ): AsyncGenerator<T, void> {
    const [collection, key] = segments;
    const wideScope = collection === "search" ? SEARCH : LISTING;
    const scopes = [key === undefined ? wideScope : scopeOf(this.name, key)];
    let remaining = options.limit ?? Infinity;
    if (!(remaining >= 0)) throw new RangeError("limit must be zero or a positive number");
    let after: string | undefined;
    while (remaining > 0) {
      const limit = remaining === Infinity ? undefined : Math.min(remaining, PAGE_SIZE_MAX);
      const call = this.call("GET", segments, { ...query, after, limit }, options);
      const { items, next } = await this.#executor.run({ ...call, scopes }, (reply) => {
        const page = jsonOf(reply);
        return { items: itemsOf(page), next: page.next };
      });
      for (const item of items) yield item;
      if (next == null) return;
      if (next === after) throw new AtollError("the cursor of the listing did not advance");
      remaining -= items.length;
      after = next;
    }
  }

  private randomKey(): string {
    const bytes = new Uint8Array(16);
    this.#executor.context.transport.fillRandom(bytes);
    return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
  }
}

const range = ({ start, end, reverse }: RangeOptions): Query => ({
  start,
  end,
  reverse: reverse || undefined,
});

function segment(name: string): string {
  if (typeof name !== "string") throw new TypeError(`expected a name, but found ${typeof name}`);
  // URL parsers and proxies resolve these segments, so the request would reach another resource.
  if (["", ".", ".."].includes(name)) {
    throw new TypeError(`"${name}" cannot be part of a URL path: choose another name`);
  }
  return encodeURIComponent(name);
}

/** Parses the JSON lines of a feed. */
async function* events({ exchange, response }: Stream): AsyncGenerator<Change | Checkpoint> {
  const decoder = new TextDecoder();
  let partial = "";
  try {
    for await (const chunk of exchange.chunks(response)) {
      const lines = (partial + decoder.decode(chunk, { stream: true })).split("\n");
      partial = lines.pop()!;
      for (const line of lines) yield toEvent(line);
    }
  } catch (error) {
    throw exchange.translate(error);
  }
}
