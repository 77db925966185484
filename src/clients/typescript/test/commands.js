// Executes the commands of the scenarios in tests/integrations/cases/clients.py, in Node or a
// browser. Commands and results are JSON lines, in which bytes are Latin-1 text.

import { parseJson, stringifyJson } from "../dist/encoding.js";

const camelCase = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
const toBytes = (text) => Uint8Array.from(text, (character) => character.charCodeAt(0));
const toText = (bytes) => Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");
const plain = (value) => (value instanceof Uint8Array ? toText(value) : (value ?? null));

const entry = (found) =>
  found
    ? [plain(found.value), found.etag, Boolean(found.expiresAt), found.siblings?.length ?? 0]
    : null;

async function collect(items, convert = (item) => item) {
  const results = [];
  for await (const item of items) results.push(convert(item));
  return results;
}

function toWrite(Write, [constructor, key, value, { part: [part] = [], ...options } = {}]) {
  // JSON has no NaN or infinity, so the scenarios pass these scores as text.
  const scores = () => new Map(Object.entries(value).map(([name, score]) => [name, Number(score)]));
  const special = {
    put: () => [toBytes(value)],
    create_bounded: () => value,
    expire: () => [value, options.ttl_seconds[0], part],
    persist: () => [value, part],
    set_scores: () => [scores()],
    increment_scores: () => [scores()],
  };
  let write = Write[camelCase(constructor)](key, ...(special[constructor]?.() ?? [value]));
  for (const [name, values] of Object.entries(options)) write = write[camelCase(name)](...values);
  return write;
}

function outcome([constructor], result) {
  if (["expire", "persist"].includes(constructor)) return result.version !== undefined;
  return result.values ?? result.value ?? null;
}

function describeEvent(event) {
  if (!event || event.event === "checkpoint") return event?.cursor;
  const value = event.op === "expire" ? Boolean(event.expiresAt) : plain(event.value);
  return [event.op, event.key, event.part ?? null, value];
}

function describeError(atoll, error) {
  if (error instanceof atoll.OutcomeUnknown) {
    return { code: "outcome_unknown", region: error.region, key: error.idempotencyKey };
  }
  if (error instanceof atoll.AtollError) {
    return { code: error.reason ?? error.code ?? "unreachable", message: error.message };
  }
  return { code: "invalid_name", message: error.stack };
}

/** Returns a function that converts a command line to a result line. `atoll` is the package. */
export function createDriver(atoll, settings, clientOptions) {
  const client = new atoll.Client(settings.endpoints, {
    timeoutMs: settings.timeout * 1000,
    preferredRegion: settings.preferred_region ?? undefined,
    consistency: settings.consistency,
    ...clientOptions,
  });
  const write = (parts) => toWrite(atoll.Write, parts);
  const concatenate = (siblings) =>
    Uint8Array.from(siblings.flatMap(({ value }) => [...value])).sort();
  let events;

  const commands = (namespace, options) => ({
    session_token: () => client.sessionToken(),
    write: async (...writes) => {
      const results = await namespace.batch(writes.map(write), { idempotencyKey: options.key });
      return results.map((result, index) => outcome(writes[index], result));
    },
    concurrently: async (...writes) => {
      const results = await Promise.all(writes.map((parts) => namespace.write(write(parts))));
      return results.length;
    },
    get: async (key) => {
      const found = await namespace.get(key);
      return found && [toText(found.value), found.etag, found.contentType, found.siblings.length];
    },
    get_siblings: async (key) => (await namespace.getSiblings(key))?.siblings.length,
    merged_by: async (key) => (await namespace.get(key)).mergedBy,
    resolve: (key) => namespace.resolve(key, concatenate),
    counter: async (key) => (await namespace.counter(key)).value,
    bounded_counter: async (key) => (await namespace.boundedCounter(key))?.value,
    flag: async (key) => (await namespace.flag(key))?.value,
    score: async (key, member) => (await namespace.score(key, member))?.value,
    contains: (key, member) => namespace.contains(key, member),
    field: async (key, name) => {
      const found = await namespace.field(key, name);
      return found && [found.value, found.etag];
    },
    size: async (type, key) => {
      const { size, expiresAt } = await namespace.size(type, key);
      return [size, Boolean(expiresAt)];
    },
    read_many: async (...records) => {
      const partName = (type) => (type === "map" ? "field" : "member");
      const reads = records.map(([type, key, part]) => ({ type, key, [partName(type)]: part }));
      return (await namespace.readMany(reads)).map(entry);
    },
    keys: (type, prefix) => collect(namespace.keys(type, { ...options, prefix }), ({ key }) => key),
    entries: (type, prefix) =>
      collect(namespace.entries(type, { ...options, prefix }), ([key, found]) => [
        key,
        entry(found),
      ]),
    members: (key) => collect(namespace.members(key, options)),
    fields: (key) => collect(namespace.fields(key, options)),
    scores: (key) =>
      collect(namespace.scores(key, options), ({ member, score }) => [member, score]),
    search: (query, prefix) =>
      collect(namespace.search(query, { prefix }), ({ key, size, tags }) => [key, size, tags]),
    watch: async (...position) => {
      const [name, value] = ["start", ...position].slice(-2);
      await events?.return();
      const { prefix, until_caught_up } = options;
      events = namespace.watch({ [name]: value, prefix, untilCaughtUp: until_caught_up });
    },
    next_event: async () => describeEvent((await events.next()).value),
    store_cursor: (consumer, cursor) => namespace.storeCursor(consumer, cursor),
    delete_consumer: (consumer) => namespace.deleteConsumer(consumer),
    configure: (changes) => namespace.configure(changes),
  });

  return async (line) => {
    const { method, arguments: values, region, session, consistency, ...options } = parseJson(line);
    let derived = client;
    if (region !== undefined) derived = derived.inRegion(region);
    if (session !== undefined) derived = derived.withSession(session);
    if (consistency !== undefined) derived = derived.withConsistency(consistency);
    const command = commands(derived.namespace(settings.namespace), options)[method];
    if (!command) throw new Error(`unknown command ${method}`);
    try {
      return stringifyJson({ result: plain(await command(...values)) });
    } catch (error) {
      return stringifyJson(describeError(atoll, error));
    }
  };
}
