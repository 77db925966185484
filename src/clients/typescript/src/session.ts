// Session tokens, tracked per key so that a lost region blocks few requests (decision 0079).

/**
 * Number of keys in each of a region's two generations. Covers much more than the replication lag
 * at typical request rates, in a few megabytes.
 */
const GENERATION_KEYS_MAX = 4096;

/** The scope of a request that depends on all partitions. */
export const LISTING = "*";
/** The scope of a search. The client never writes objects, so only imported tokens apply. */
export const SEARCH = "search";

/** Identifies the records that share a namespace and a hash tag, and therefore a partition. */
export function scopeOf(namespace: string, key: string): string {
  const tag = /^[^{]*\{([^}]+)\}/.exec(key)?.[1];
  return `${namespace}/${tag ?? key}`;
}

interface Token {
  text: string;
  /** Each region's big-endian timestamp. The epoch of the region list has the empty name. */
  timestamps: [region: string, timestamp: string][];
}

function decode(text: string): Token {
  const data = atob(text.replaceAll("-", "+").replaceAll("_", "/"));
  // Tokens in an unknown format cannot be compared, so the most recent token is kept.
  if (data[0] !== "\x02") return { text, timestamps: [["?", ""]] };
  const timestamps: Token["timestamps"] = [["", data.slice(5, 9)]];
  for (const [, region, timestamp] of data.slice(9, -4).matchAll(/([^\0]+)\0(.{8})/gs)) {
    timestamps.push([region!, timestamp!]);
  }
  return { text, timestamps };
}

/** Returns the tokens that have the highest timestamp of some region. */
function frontier(groups: Iterable<readonly Token[] | undefined>): Token[] {
  const highest = new Map<string, { timestamp: string; token: Token }>();
  for (const token of [...groups].flatMap((group) => group ?? [])) {
    for (const [region, timestamp] of token.timestamps) {
      const previous = highest.get(region);
      if (!previous || timestamp >= previous.timestamp) highest.set(region, { timestamp, token });
    }
  }
  const tokens = Array.from(highest.values(), ({ token }) => token);
  return [...new Set(tokens)];
}

/** The tokens that one region has issued. */
class Issued {
  all: Token[] = [];
  current = new Map<string, Token[]>();
  previous = new Map<string, Token[]>();
  /** Covers the scopes that are no longer tracked individually. */
  evicted: Token[] = [];
}

export class Session {
  private readonly imported: Token[];
  private readonly byIssuer = new Map<string, Issued>();

  constructor(tokens = "") {
    const texts = tokens.split(/[, ]/).filter(Boolean);
    const isMalformed = (text: string) => !/^[\w-]+$/.test(text) || text.length % 4 === 1;
    if (texts.some(isMalformed)) throw new TypeError("the session token is malformed");
    this.imported = frontier([texts.map(decode)]);
  }

  observe(scopes: readonly string[], issuer: string, text: string): void {
    const observed = [decode(text)];
    const issued = this.byIssuer.get(issuer) ?? new Issued();
    this.byIssuer.set(issuer, issued);
    issued.all = frontier([issued.all, observed]);
    for (const scope of scopes) {
      if (scope === LISTING || scope === SEARCH) continue;
      issued.current.set(scope, frontier([issued.current.get(scope), observed]));
      if (issued.current.size >= GENERATION_KEYS_MAX) {
        issued.evicted = frontier([issued.evicted, ...issued.previous.values()]);
        issued.previous = issued.current;
        issued.current = new Map();
      }
    }
  }

  /** Returns the `Atoll-Session` header for a request to `region`, which may be empty. */
  header(scopes: readonly string[], region: string): string {
    const groups: (Token[] | undefined)[] = [this.imported];
    for (const [issuer, issued] of this.byIssuer) {
      for (const scope of scopes)
        groups.push(issued.previous.get(scope), issued.current.get(scope));
      // A region has all the data that it has served.
      if (issuer !== region && !scopes.includes(SEARCH)) {
        groups.push(scopes.includes(LISTING) ? issued.all : issued.evicted);
      }
    }
    const texts = frontier(groups).map(({ text }) => text);
    return texts.join(",");
  }
}
