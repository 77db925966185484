// Write operations.

import { encodeText, stringifyJson, toBase64 } from "./encoding.js";
import type { CollectionType, RecordType } from "./values.js";

/** Values by member or field name. Use a `Map` for names such as `__proto__`. */
type ByName<T> = Readonly<Record<string, T>> | ReadonlyMap<string, T>;
/**
 * A collection of names. A single string is excluded, because it would be split into characters.
 */
type Names = Iterable<string> & object;

/** An operation in the format of the batch API. */
interface Operation {
  readonly type: RecordType;
  readonly op: string;
  readonly key: string;
  readonly [field: string]: unknown;
}

/**
 * A write for `Namespace.write` or `Namespace.batch`. Each option returns a modified copy.
 *
 * @example
 * Write.put("leader", "worker-7").ifAbsent().ttlSeconds(30)
 */
export class Write {
  private constructor(readonly operation: Operation) {}

  /** Stores up to 1 MiB in a register. Text is stored as UTF-8. */
  static put(key: string, value: Uint8Array | string): Write {
    if (typeof value === "string") {
      return Write.put(key, encodeText(value)).contentType("text/plain; charset=utf-8");
    }
    if (!ArrayBuffer.isView(value)) throw new TypeError("expected a string or a Uint8Array");
    return new Write({ type: "register", op: "put", key, value_base64: toBase64(value) });
  }

  /** Stores a value in a register as JSON. */
  static putJson(key: string, value: unknown): Write {
    return Write.put(key, stringifyJson(value)).contentType("application/json");
  }

  /** Adds a positive or negative amount to a counter. */
  static increment(key: string, amount: number | bigint = 1): Write {
    return new Write({ type: "counter", op: "add", key, add: integer(amount) });
  }

  /** Creates a counter that never drops below `floor`. Is rejected with `conflict` if it exists. */
  static createBounded(key: string, value: number | bigint, floor: number | bigint = 0): Write {
    const bounds = { value: integer(value), floor: integer(floor) };
    return new Write({ type: "bounded_counter", op: "create", key, ...bounds });
  }

  /**
   * Adds to a bounded counter. A negative amount is rejected with `sold_out` at the floor, or with
   * `rights_unavailable` if the remaining rights are unreachable or frozen.
   */
  static addBounded(key: string, amount: number | bigint): Write {
    return new Write({ type: "bounded_counter", op: "add", key, add: integer(amount) });
  }

  /** Adds members to a set. */
  static addMembers(key: string, members: Names): Write {
    return new Write({ type: "set", op: "update", key, add: names(members) });
  }

  /** Removes members from a set. A concurrent addition wins. */
  static removeMembers(key: string, members: Names): Write {
    return new Write({ type: "set", op: "update", key, remove: names(members) });
  }

  /** Writes JSON values to fields of a map. */
  static setFields(key: string, fields: ByName<unknown>): Write {
    return new Write({ type: "map", op: "update", key, set: fields });
  }

  /**
   * Adds to numeric fields of a map, in which a missing field counts as 0. Is rejected with
   * `conflict` if a field is not a number. Concurrent increments are summed.
   */
  static incrementFields(key: string, amounts: ByName<number | bigint>): Write {
    return new Write({ type: "map", op: "update", key, increment: amounts });
  }

  /** Removes fields from a map. A concurrent update wins. */
  static removeFields(key: string, fields: Names): Write {
    return new Write({ type: "map", op: "update", key, remove: names(fields) });
  }

  /** Assigns finite scores to members of a sorted set, and adds the members if necessary. */
  static setScores(key: string, scores: ByName<number>): Write {
    return new Write({ type: "sorted_set", op: "update", key, set: scores });
  }

  /** Adds to scores, in which a missing member counts as 0. Concurrent increments are summed. */
  static incrementScores(key: string, amounts: ByName<number>): Write {
    return new Write({ type: "sorted_set", op: "update", key, increment: amounts });
  }

  /** Removes members from a sorted set. A concurrent update wins. */
  static removeScores(key: string, members: Names): Write {
    return new Write({ type: "sorted_set", op: "update", key, remove: names(members) });
  }

  /** Enables or disables a flag. A concurrent enable wins. */
  static setFlag(key: string, enabled: boolean): Write {
    return new Write({ type: "flag", op: "put", key, enabled });
  }

  /** Deletes a whole record, if it exists. */
  static delete(type: RecordType, key: string): Write {
    return new Write({ type, op: "delete", key });
  }

  /**
   * Sets the TTL of a record, a whole collection, or the member or field `part`, without rewriting
   * the value. The result has no `version` if the target does not exist.
   */
  static expire(type: ExpiringType, key: string, seconds: number, part?: string): Write {
    return Write.persist(type, key, part).ttlSeconds(seconds);
  }

  /**
   * Removes the TTL that `expire` sets. The result has no `version` if the target does not exist.
   */
  static persist(type: ExpiringType, key: string, part?: string): Write {
    return new Write({ type, op: "expire", key, [partName(type)]: part, ttl_seconds: null });
  }

  /** Sets the content type of a register. */
  contentType(contentType: string): Write {
    return this.with({ content_type: contentType });
  }

  /** Expires the written values after this time. */
  ttlSeconds(seconds: number): Write {
    return this.with({ ttl_seconds: integer(seconds) });
  }

  /**
   * Requires the record, member or field to have this entity tag, or to be absent for `undefined`.
   * Preconditions hold across regions only at `strong` consistency.
   */
  ifMatch(etag: string | undefined): Write {
    return etag == null ? this.ifAbsent() : this.with({ if_match: etag });
  }

  /** Requires that the record, member or field does not exist. */
  ifAbsent(): Write {
    return this.with({ if_none_match: "*" });
  }

  /** Replaces only the versions of a register that were read with this causal context. */
  context(context: string): Write {
    return this.with({ context });
  }

  private with(options: object): Write {
    return new Write({ ...this.operation, ...options });
  }
}

type ExpiringType = "register" | "counter" | "flag" | CollectionType;

const partName = (type: RecordType) => (type === "map" ? "field" : "member");

function integer(value: number | bigint): number | bigint {
  if (typeof value === "bigint" || Number.isSafeInteger(value)) return value;
  throw new RangeError(`${value} is not an exact integer: use a bigint beyond 2^53 - 1`);
}

function names(values: Names): string[] {
  if (typeof values === "string")
    throw new TypeError("expected a collection of names, not a string");
  return [...values];
}
