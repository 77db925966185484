// Errors of calls. Invalid arguments cause a `TypeError` or a `RangeError` instead.

/** Codes of the server errors whose response reports whether a write was committed. */
const CODES_WITH_OUTCOME = ["overloaded", "unavailable", "rights_unavailable", "timeout"];

/** A failed call. A record write had no effect unless the error is `OutcomeUnknown`. */
export class AtollError extends Error {
  override name = "AtollError";
  /** Whether a later attempt can succeed. */
  readonly isTemporary: boolean = false;
  /** Whether the failed attempt may have had an effect. */
  readonly mayHaveRun: boolean = false;
}

/** No connection could be established. */
export class Unreachable extends AtollError {
  override name = "Unreachable";
  override readonly isTemporary = true;
}

/**
 * The response timed out, was interrupted or could not be parsed. In a browser, this error also
 * covers failed connections and origins that the cluster does not allow.
 */
export class ConnectionLost extends AtollError {
  override name = "ConnectionLost";
  override readonly isTemporary = true;
  override readonly mayHaveRun = true;
}

/** An error response. */
export class Rejected extends AtollError {
  override name = "Rejected";
  override readonly isTemporary: boolean;
  override readonly mayHaveRun: boolean;
  /** A stable code such as `forbidden`. Empty if the response came from a proxy. */
  readonly code: string;
  /** All fields of the response. */
  readonly problem: Record<string, unknown>;
  /** The regions that store the namespace, if the response is a redirect. */
  readonly regions: string[];
  readonly retryAfterMs: number;

  constructor(
    readonly status: number,
    body: string,
    retryAfter = "",
  ) {
    super();
    this.problem = parseProblem(body);
    const { code = "", detail = "", regions, committed_locally } = this.problem;
    this.code = String(code);
    this.message = `${detail} (${code || "unexpected response"}, HTTP ${status})`;
    this.regions = status === 307 && Array.isArray(regions) ? regions.map(String) : [];
    this.retryAfterMs = /^\d+$/.test(retryAfter) ? Number(retryAfter) * 1000 : 0;
    // An exceeded quota has status 507, but is a definite rejection.
    const isFailure = status >= 500 && code !== "quota_exceeded";
    const reportsOutcome = CODES_WITH_OUTCOME.includes(this.code);
    this.isTemporary = status === 429 || isFailure || code === "wrong_region";
    this.mayHaveRun = Boolean(committed_locally) || (isFailure && !reportsOutcome);
  }
}

/** An `ifMatch` or `ifAbsent` condition does not hold. */
export class PreconditionFailed extends Rejected {
  override name = "PreconditionFailed";
}

/** The namespace's merge handler failed. The versions remain available from `getSiblings`. */
export class MergeFailed extends AtollError {
  override name = "MergeFailed";

  constructor(
    /** A stable code, such as `out_of_fuel`. */
    readonly reason: string,
    detail: string,
  ) {
    super(detail);
  }
}

/**
 * A write may or may not have been applied. To apply it exactly once, repeat it through
 * `client.inRegion(error.region)` with the option `idempotencyKey: error.idempotencyKey`.
 */
export class OutcomeUnknown extends AtollError {
  override name = "OutcomeUnknown";
  override readonly mayHaveRun = true;

  constructor(
    readonly region: string,
    readonly idempotencyKey: string,
    cause: unknown,
  ) {
    super(`the write with idempotency key ${idempotencyKey} may have been applied in ${region}`, {
      cause,
    });
  }
}

/** Returns the code of an error response, or an empty string for any other error. */
export const codeOf = (error: unknown): string => (error instanceof Rejected ? error.code : "");

function parseProblem(body: string): Record<string, unknown> {
  try {
    const problem = JSON.parse(body);
    if (typeof problem === "object" && problem !== null) return problem;
  } catch {
    // The body is the error page of a proxy.
  }
  return { detail: JSON.stringify(body.slice(0, 200)) };
}
