// Results of reads, writes and watches, and their conversion from responses.

import { type Json, decodeText, encodeText, fromBase64, parseJson } from "./encoding.js";
import { MergeFailed, Rejected } from "./errors.js";
import type { Reply } from "./executor.js";

/** The record types that have a single value. */
export type ValueType = "register" | "counter" | "bounded_counter" | "flag";
export type CollectionType = "set" | "map" | "sorted_set";
export type RecordType = ValueType | CollectionType;

/** Addresses one value for `Namespace.readMany`. */
export type Read =
  | { type: ValueType; key: string }
  | { type: "set" | "sorted_set"; key: string; member: string }
  | { type: "map"; key: string; field: string };

export interface Versioned<T> {
  value: T;
  /** Entity tag for `Write.ifMatch`. Undefined for a counter that does not exist. */
  etag: string | undefined;
  expiresAt: Date | undefined;
}

/** One of the concurrent versions of a register. */
export interface Sibling {
  value: Uint8Array;
  contentType: string;
  region: string;
  /** An opaque version that sorts by time. */
  version: string;
}

/** The contents of a register. `value` is the newest value if the register has siblings. */
export interface Register extends Versioned<Uint8Array> {
  contentType: string;
  /** Causal context for `Write.context`. Empty unless the namespace keeps siblings. */
  context: string;
  /** All concurrent versions, newest first. Empty if there is no conflict or they were merged. */
  siblings: Sibling[];
  /** The merge handler, if it computed the value. `context` then covers all merged siblings. */
  mergedBy: string | undefined;
  /** Decodes the value as UTF-8. */
  text(): string;
  /** Parses the value as JSON. */
  json(): Json;
}

/** The result of reading a record, member or field of type `T`. */
export type Entry<T extends RecordType> = {
  register: Register;
  counter: Versioned<bigint>;
  bounded_counter: Versioned<bigint>;
  flag: Versioned<boolean>;
  set: Versioned<true>;
  map: Versioned<Json>;
  sorted_set: Versioned<number>;
}[T];

/**
 * The result of a write. A field is undefined if it does not apply, or without permission to read.
 */
export interface WriteResult {
  /** An opaque version that sorts by time. Undefined if nothing changed. */
  version: string | undefined;
  etag: string | undefined;
  /** The counter's new value in the region that applied the write. */
  value: bigint | undefined;
  /** The new values of incremented fields or scores. Only a field can be a `bigint`. */
  values: Map<string, number | bigint> | undefined;
  /** Number of new set members. */
  added: number | undefined;
  /** Number of removed members or fields. */
  removed: number | undefined;
}

export interface ListedKey {
  key: string;
  /** Number of bytes, members or fields. */
  size: number;
}

export interface CollectionSize {
  size: number;
  /** The expiry of the whole collection. */
  expiresAt: Date | undefined;
}

export interface ScoredMember {
  member: string;
  score: number;
  expiresAt: Date | undefined;
}

/** An object that matches a search. */
export interface ObjectInfo {
  key: string;
  size: number;
  contentType: string | undefined;
  lastModified: Date;
  tags: Record<string, string>;
  metadata: Record<string, string>;
}

/** The resulting state of one value or object version, or the new TTL of a whole collection. */
export interface Change {
  event: "change";
  op: "put" | "delete" | "expire";
  type: RecordType | "object";
  key: string;
  /** The member, map field or object version ID. */
  part: string | undefined;
  /**
   * A register's bytes, a counter's total as a `bigint`, a flag's state, a field's JSON or a score.
   */
  value: Uint8Array | Json | undefined;
  expiresAt: Date | undefined;
  /** The whole event, including `region`, `time`, `conflict`, `siblings` and `object`. */
  details: Record<string, Json>;
}

/**
 * A position from which a feed can resume. A consumer that stores its position must store each
 * checkpoint before it applies later events, because a reconnect can rewind the cursor.
 */
export interface Checkpoint {
  event: "checkpoint";
  cursor: string;
  /** True during the initial snapshot. */
  snapshot: boolean;
}

export const jsonOf = (reply: Reply): any => parseJson(decodeText(reply.body));
export const toDate = (time?: string | null) => (time ? new Date(time) : undefined);

/** Converts a JSON result of the multi-key read, or an entry of a listing with values. */
export function toEntry<T extends RecordType>(type: T, fields: any): Entry<T> {
  const entry = type === "register" ? toRegister(fields) : versioned(valueOf(type, fields), fields);
  return entry as Entry<T>;
}

/** Converts the response to a read of a single value. */
export function replyToEntry<T extends RecordType>(type: T, reply: Reply): Entry<T> {
  const fields = {
    // Compressing proxies weaken entity tags, and browsers always accept compression.
    etag: reply.header("etag")?.replace(/^W\//, ""),
    expires_at: reply.header("atoll-expires-at"),
    content_type: reply.header("content-type"),
    context: reply.header("atoll-context"),
    merged_by: reply.header("atoll-merged-by"),
  };
  if (type === "register" && reply.status !== 300)
    return toRegister(fields, reply.body) as Entry<T>;
  if (type === "set") return toEntry(type, fields);
  const body = jsonOf(reply);
  return toEntry(type, type === "map" ? { ...fields, value: body } : { ...fields, ...body });
}

export function toWriteResult(type: RecordType, fields: any): WriteResult {
  const toNumber = (value: any) => (type === "sorted_set" ? Number(value) : value);
  const values = Object.entries(fields.values ?? {});
  return {
    version: fields.version ?? undefined,
    etag: fields.etag,
    value: fields.value == null ? undefined : BigInt(fields.value),
    values: fields.values && new Map(values.map(([name, value]) => [name, toNumber(value)])),
    added: fields.added,
    removed: fields.removed,
  };
}

export function toObjectInfo(fields: any): ObjectInfo {
  return {
    key: fields.key,
    size: Number(fields.size),
    contentType: fields.content_type ?? undefined,
    lastModified: new Date(fields.last_modified),
    tags: fields.tags ?? {},
    metadata: fields.metadata ?? {},
  };
}

/** Parses one line of a change feed. Throws `Rejected` if the line reports an error. */
export function toEvent(line: string): Change | Checkpoint {
  const details = parseJson(line);
  const { event, op, type, key } = details;
  if (event === "error") throw new Rejected(details.status, line);
  if (event === "checkpoint") {
    return { event, cursor: details.cursor, snapshot: Boolean(details.snapshot) };
  }
  const part = details.member ?? details.field ?? details.version_id;
  const expiresAt = toDate(details.expires_at);
  return { event, op, type, key, part, value: changedValue(details), expiresAt, details };
}

function changedValue(event: any): Change["value"] {
  if (event.value_base64 !== undefined) return fromBase64(event.value_base64);
  if (event.score !== undefined) return Number(event.score);
  if (event.value == null || event.type === "map" || event.type === "flag") return event.value;
  return event.type === "register" ? encodeText(event.value) : valueOf(event.type, event);
}

function valueOf(type: RecordType, fields: any): Json {
  switch (type) {
    case "counter":
    case "bounded_counter":
      return BigInt(fields.value);
    case "flag":
      return fields.enabled;
    case "set":
      return true;
    case "sorted_set":
      return Number(fields.score);
    default:
      return fields.value;
  }
}

function versioned<T>(value: T, fields: any): Versioned<T> {
  return { value, etag: fields.etag, expiresAt: toDate(fields.expires_at) };
}

function toRegister(fields: any, body?: Uint8Array): Register {
  if (fields.merge_error)
    throw new MergeFailed(fields.merge_error.reason, fields.merge_error.detail);
  const siblings: Sibling[] = (fields.siblings ?? []).map((sibling: any) => ({
    value: bytesOf(sibling),
    contentType: sibling.content_type,
    region: sibling.region,
    version: sibling.version,
  }));
  const [newest] = siblings;
  const value = body ?? newest?.value ?? bytesOf(fields);
  return {
    ...versioned(value, fields),
    contentType: newest?.contentType ?? fields.content_type ?? "",
    context: fields.context ?? "",
    siblings,
    mergedBy: fields.merged_by,
    text: () => decodeText(value),
    json: () => parseJson(decodeText(value)),
  };
}

const bytesOf = (fields: any): Uint8Array =>
  typeof fields.value === "string" ? encodeText(fields.value) : fromBase64(fields.value_base64);
