// Requests to the native API. The session cookie authenticates them.

/** The path under which a proxy serves this node, such as `/atoll`. Usually empty. */
export const ROOT = new URL("..", import.meta.url).pathname.slice(0, -1);

/** The signed-in user and the cluster, as loaded by app.js. */
export const state = { session: null, topology: null, hasAccessKeys: false };

export const canWrite = () => state.session.role !== "reader";
export const isAdmin = () => state.session.role === "admin";
export const regionNames = () => state.topology.regions.map(({ region }) => region);
export const placementNames = () => state.topology.placements.map(({ name }) => name);
/** Returns the regions that serve a placement, or all regions for global data. */
export const regionsOf = (placement) =>
  state.topology.placements.find(({ name }) => name === placement)?.regions ?? regionNames();

/** Makes a read return the data of the responding region, whatever the namespace's default is. */
export const LOCAL = { "Atoll-Consistency": "local_quorum" };
export const PAGE_SIZE = 100;
const TIMEOUT_MS = 30_000;
const ATTEMPTS = 5;

/** Creates the error for a failed request. Status 0 means that no response arrived. */
export function requestError(status, detail) {
  const fallback = status
    ? `The request failed with status ${status}.`
    : `${location.host} is not responding. Check your connection, or use another region's console.`;
  return Object.assign(new Error(detail || fallback), { status });
}

/** Template tag that percent-encodes each value as one path segment. */
export function path(literals, ...values) {
  // Browsers resolve dot segments even if they are encoded, which would address another resource.
  if (values.some((value) => ["", ".", ".."].includes(value))) {
    throw new Error(
      'A browser cannot address the names "." and "..", or an empty name. Use the CLI.',
    );
  }
  return String.raw(literals, ...values.map(encodeURIComponent));
}

/** Appends query parameters. Omits empty values, and sends `true` as a name without a value. */
export function withQuery(base, query = {}) {
  const pairs = Object.entries(query)
    .filter(([, value]) => value != null && value !== "" && value !== false)
    .map(([name, value]) => (value === true ? name : `${name}=${encodeURIComponent(value)}`));
  return pairs.length ? `${base}?${pairs.join("&")}` : base;
}

let renewal;

/** Renews the session and returns whether it is valid. Dispatches `sessionended` if it has ended. */
export function renewSession() {
  if (!state.session) return false;
  renewal ??= send("GET", "auth/session")
    .then(() => true)
    .catch((error) => {
      if (error.status === 401) dispatchEvent(new Event("sessionended"));
      return false;
    })
    .finally(() => (renewal = null));
  return renewal;
}

/** Repeats a request once if the session had expired, for example while the computer was asleep. */
export const withRenewal = (attempt) =>
  attempt().catch(async (error) =>
    error.status === 401 && (await renewSession()) ? attempt() : Promise.reject(error),
  );

/** Repeats an idempotent request after temporary failures. */
export async function withRetries(send) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await send();
    } catch (error) {
      if (attempt === ATTEMPTS || ![0, 429, 502, 503, 504].includes(error.status)) throw error;
      await new Promise((resolve) => setTimeout(resolve, 250 * 2 ** attempt));
    }
  }
}

/** Sends a request below `/v1`. `target` is the `REGION` or `REGION/NODE` that executes it. */
export const request = (method, url, options) => withRenewal(() => send(method, url, options));

async function send(method, url, { query, json, body, headers, target, placement, signal } = {}) {
  const response = await fetch(withQuery(`${ROOT}/v1/${url}`, query), {
    method,
    body: json ? JSON.stringify(json) : body,
    headers: new Headers({
      "Atoll-Csrf": "1",
      ...(method !== "GET" && { "Content-Type": "application/json" }),
      ...(target && { "Atoll-Target": target }),
      ...(placement && { "Atoll-Placement": placement }),
      ...headers,
    }),
    redirect: "manual",
    cache: "no-store",
    signal: signal ?? AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => {
    const error = requestError(0);
    if (method !== "GET") error.message += " The change may have been applied.";
    throw error;
  });
  if (response.type === "opaqueredirect")
    throw requestError(
      307,
      `This data's placement forbids transit through ${state.topology.region}. Use the console of a region in the placement.`,
    );
  if (response.status < 400) return response;
  if (response.status === 412)
    throw requestError(
      412,
      "Nothing was saved, because the value already exists or has changed. Close the editor to see it.",
    );
  if (response.headers.get("Content-Type")?.includes("xml"))
    throw requestError(response.status, (await response.text()).match(/<Message>(.*?)</)?.[1]);
  throw requestError(response.status, (await response.json().catch(() => ({}))).detail);
}

const jsonRequest = (method) => async (url, options) => {
  const response = await request(method, url, options);
  return response.status === 204 ? null : response.json();
};
export const [get, put, post, remove] = ["GET", "PUT", "POST", "DELETE"].map(jsonRequest);

/** Rejection handler that converts 404 to null. */
export const nullIfMissing = (error) => (error.status === 404 ? null : Promise.reject(error));

/** Parses JSON so that `JSON.stringify` reproduces every number without rounding it. */
export const parseExactly = (text) =>
  JSON.parse(text, (_, value, context) =>
    typeof value === "number" && context ? JSON.rawJSON(context.source) : value,
  );

/** Returns the status of every reachable node of a region. Fails if no node responds. */
export async function nodeStatuses(region) {
  // A region that is resyncing cannot verify credentials, but still reports its status.
  const first = await get("cluster/status", { target: region }).catch(() =>
    get("cluster/status", { query: { region } }),
  );
  const others = first.nodes
    .filter(({ node, state }) => node !== first.node && state === "up")
    .map(({ node }) => get("cluster/status", { target: `${region}/${node}` }).catch(() => []));
  return [first, ...(await Promise.all(others)).flat()];
}
