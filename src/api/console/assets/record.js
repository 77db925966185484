// One record in all regions, side by side. Each region's card also writes to that region.

import {
  LOCAL,
  PAGE_SIZE,
  canWrite,
  get,
  nullIfMissing,
  parseExactly,
  path,
  post,
  put,
  regionsOf,
  remove,
  request,
} from "./api.js";
import { asText, count, describeData, fromBase64, time, toBase64, truncate } from "./format.js";
import {
  actions,
  badge,
  button,
  card,
  code,
  dangerButton,
  dialog,
  empty,
  facts,
  field,
  h,
  header,
  link,
  live,
  muted,
  name,
  notice,
  pager,
  picker,
} from "./ui.js";

export const RECORD_TYPES = {
  registers: {
    view: register,
    description: "A register holds one value. Concurrent writes conflict.",
  },
  counters: { view: counter, description: "A counter sums the increments of all regions." },
  bounded_counters: {
    view: boundedCounter,
    description:
      "A bounded counter never drops below its floor. Each region spends its own rights.",
  },
  sets: {
    view: set,
    description: "A set holds strings. An addition wins over a concurrent removal.",
  },
  maps: { view: map, description: "A map holds JSON fields, which merge independently." },
  sorted_sets: {
    view: sortedSet,
    description: "A sorted set ranks its members by score, and sums the increments of all regions.",
  },
  flags: { view: flag, description: "A flag is either enabled or disabled." },
};

const ORDERS = { descending: "Highest first", ascending: "Lowest first" };

export function recordPage({ namespace, tab = "registers", key, after, order, skipped }) {
  if (!Object.hasOwn(RECORD_TYPES, tab)) throw new Error("The link has an unknown record type.");
  const url = path`data/${namespace}/${tab}/${key}`;
  const column = (target) => {
    const deletion = () =>
      dangerButton(
        "Delete",
        key,
        `The record is deleted in ${target}, and the deletion replicates to the other regions.`,
        () => remove(url, { target }),
      );
    const element = card(
      target,
      null,
      h(
        ".body",
        live(() => RECORD_TYPES[tab].view({ url, target, after, order, skipped, deletion }), 2000),
      ),
    );
    element.ariaLabel = target;
    return element;
  };
  return [
    header(
      name(key),
      [
        link("Records", "records"),
        " / ",
        link(namespace, "records", { namespace, tab }),
        ` · ${RECORD_TYPES[tab].description}`,
      ],
      tab === "sorted_sets" && picker("order", "Order", ORDERS, order),
    ),
    live(async () => {
      // A policy can allow access to records without allowing access to the settings.
      const { placement } = await get(path`data/${namespace}`).catch(() => ({}));
      return h(".columns", { "data-key": regionsOf(placement) }, regionsOf(placement).map(column));
    }),
  ];
}

const editing = (...buttons) => canWrite() && actions(buttons);

/** Reads a register or a map field. `versions` has several entries if there are siblings. */
export async function readValue(url, target, query) {
  const response = await request("GET", url, { target, query, headers: LOCAL }).catch(
    nullIfMissing,
  );
  if (!response) return { versions: [], condition: { "If-None-Match": "*" } };
  if (response.status === 300) {
    const { siblings, context, merge_error } = await response.json();
    return {
      versions: siblings.map((sibling) => ({ ...sibling, data: fromBase64(sibling.value_base64) })),
      condition: { "Atoll-Context": context },
      mergeError: merge_error?.detail,
    };
  }
  const [content_type, version, expires_at, etag] = [
    "Content-Type",
    "Atoll-Version",
    "Atoll-Expires-At",
    "ETag",
  ].map((header) => response.headers.get(header));
  const data = new Uint8Array(await response.arrayBuffer());
  return {
    versions: [{ data, content_type, version, expires_at }],
    condition: { "If-Match": etag },
    mergedBy: response.headers.get("Atoll-Merged-By"),
  };
}

const remainingSeconds = (expiresAt) =>
  expiresAt && Math.max(1, Math.round((new Date(expiresAt) - Date.now()) / 1000));
const ttlField = (expiresAt) =>
  field("ttl_seconds", "Time to live (seconds)", {
    type: "number",
    min: 1,
    value: remainingSeconds(expiresAt),
    placeholder: "Unlimited",
  });

const expiryOf = (response) => response?.headers.get("Atoll-Expires-At");

/** Sets or removes the TTL of a record or of one part, without rewriting the value. */
function editTtl(url, target, expiresAt) {
  dialog(
    `Change the TTL in ${target}`,
    [h("p", "The new TTL starts now. Leave it empty to remove the TTL."), ttlField(expiresAt)],
    async ({ ttl_seconds }) => {
      const json = { ttl_seconds: ttl_seconds ? Number(ttl_seconds) : null };
      await request("PATCH", url, { target, json });
    },
  );
}

const ttlButton = ({ url, target }, expiresAt) =>
  button("Change TTL", () => editTtl(url, target, expiresAt));
const expiryFact = (expiresAt) => expiresAt && facts({ Expires: time(expiresAt) });

/** Edits the stored bytes without parsing them. `condition` protects a concurrent change. */
function editValue(
  { url, target, isField },
  condition,
  { data = new Uint8Array(), content_type = "text/plain", expires_at } = {},
) {
  // A text area would convert carriage returns to line feeds.
  const text = data.includes(13) ? null : asText(data);
  dialog(
    `Write in ${target}`,
    [
      field("value", text === null ? "Value (Base64)" : "Value", {
        value: text ?? toBase64(data),
        rows: 9,
      }),
      !isField && field("type", "Content type", { value: content_type, required: true }),
      ttlField(expires_at),
    ],
    ({ value, type = content_type, ttl_seconds }) =>
      put(url, {
        target,
        query: { ttl_seconds },
        headers: { ...condition, "Content-Type": type },
        body: text === null ? fromBase64(value) : new TextEncoder().encode(value),
      }),
  );
}

async function showSiblings({ url, target }) {
  const { versions } = await readValue(url, target, { siblings: "true" });
  dialog(
    `Siblings in ${target}`,
    versions.map(({ version, data }) =>
      h("", h("code", version), code(truncate(describeData(data), 20_000))),
    ),
  );
}

async function register(record) {
  const { versions, condition, mergedBy, mergeError } = await readValue(record.url, record.target);
  const edit = (label, version) => button(label, () => editValue(record, condition, version));
  if (!versions.length) return [empty("No value in this region"), editing(edit("Write"))];
  const hasSiblings = versions.length > 1;
  return [
    mergeError && notice("bad", mergeError),
    hasSiblings && notice("warn", `${versions.length} concurrent versions`),
    versions.map((version) => [
      code(truncate(describeData(version.data), 20_000)),
      facts({
        Type: version.content_type,
        "Merged by": mergedBy && [
          h("code", mergedBy),
          " ",
          button("Show siblings", () => showSiblings(record)),
        ],
        Version: h("code", version.version),
        Expires: version.expires_at && time(version.expires_at),
      }),
      hasSiblings && editing(edit("Resolve with this version", version)),
    ]),
    editing(
      !hasSiblings && [edit("Edit", versions[0]), ttlButton(record, versions[0].expires_at)],
      record.deletion(),
    ),
  ];
}

/**
 * Returns the headers that keep a dialog from adding twice if it is submitted again after a
 * timeout.
 */
const idempotent = () => ({
  "Idempotency-Key": crypto.getRandomValues(new Uint32Array(4)).join("-"),
});

function addAmount(url, target) {
  const headers = idempotent();
  dialog(
    `Add in ${target}`,
    field("amount", "Amount", {
      value: 1,
      required: true,
      pattern: "-?[0-9]+",
      hint: "A negative amount subtracts.",
    }),
    ({ amount }) => post(url, { target, headers, body: `{"add":${BigInt(amount)}}` }),
  );
}

async function counter({ url, target, deletion }) {
  const response = await request("GET", url, { target, headers: LOCAL });
  const { value, value_text } = await response.json();
  const exists = response.headers.has("ETag");
  return [
    h("strong.figure", BigInt(value_text ?? value).toLocaleString("en")),
    expiryFact(expiryOf(response)),
    editing(
      button("Add", () => addAmount(url, target)),
      exists && ttlButton({ url, target }, expiryOf(response)),
      deletion(),
    ),
  ];
}

async function boundedCounter({ url, target, deletion }) {
  const state = await get(`${url}/rights`, { target, headers: LOCAL }).catch(nullIfMissing);
  const integer = { required: true, pattern: "-?[0-9]+" };
  const create = () =>
    dialog(
      `Create in ${target}`,
      [field("value", "Value", integer), field("floor", "Floor", { ...integer, value: "0" })],
      ({ value, floor }) =>
        put(url, { target, body: `{"value":${BigInt(value)},"floor":${BigInt(floor)}}` }),
    );
  if (!state) return [empty("No counter in this region"), editing(button("Create", create))];
  const rights = Object.entries(state.rights).map(([region, held]) => [
    `Rights in ${region}`,
    held.toLocaleString("en"),
  ]);
  return [
    h("strong.figure", BigInt(state.value_text ?? state.value).toLocaleString("en")),
    facts({ Floor: state.floor.toLocaleString("en"), ...Object.fromEntries(rights) }),
    editing(
      button("Add", () => addAmount(url, target)),
      deletion(),
    ),
  ];
}

async function flag({ url, target, deletion }) {
  const response = await request("GET", url, { target, headers: LOCAL }).catch(nullIfMissing);
  const enabled = (await response?.json())?.enabled;
  const toggle = () =>
    put(url, {
      target,
      json: { enabled: !enabled },
      query: { ttl_seconds: remainingSeconds(expiryOf(response)) },
    });
  return [
    h("p", badge(enabled ? "enabled" : "disabled")),
    expiryFact(expiryOf(response)),
    editing(
      button(enabled ? "Disable" : "Enable", toggle),
      response && ttlButton({ url, target }, expiryOf(response)),
      deletion(),
    ),
  ];
}

/**
 * Reads one page of a set, map or sorted set, with the size and the expiry of the whole collection.
 */
async function readParts({ url, target, after }, reverse) {
  const options = { target, headers: LOCAL };
  const [response, { size }] = await Promise.all([
    request("GET", url, { ...options, query: { after, reverse, limit: PAGE_SIZE } }),
    get(url, { ...options, query: { size: "true" } }),
  ]);
  return { ...parseExactly(await response.text()), size };
}

/** Creates the list item for a member or a map field. */
function part({ url, target }, key, value, edit) {
  const removal = dangerButton("Remove", key, "The removal replicates to the other regions.", () =>
    post(url, { target, json: { remove: [key] } }),
  );
  const changeTtl = async () => {
    const partUrl = url + path`/${key}`;
    const response = await request("GET", partUrl, { target, headers: LOCAL });
    editTtl(partUrl, target, expiryOf(response));
  };
  const buttons = editing(edit, button("TTL", changeTtl), removal);
  return h("li", { "data-key": key }, h("", name(key), value), buttons);
}

/** Lays out one page of a collection. `noun` is `member` or `field`. */
function collection(record, { size, expires_at, next }, noun, items, add) {
  const skipped = (record.after ? Number(record.skipped) : 0) + items.length;
  return [
    size > 0 && facts({ Size: count(size, noun), Expires: expires_at && time(expires_at) }),
    items.length ? h("ul.parts", items) : empty(`No ${noun}s in this region`),
    editing(
      button(`Add ${noun}`, add),
      size > 0 && ttlButton(record, expires_at),
      record.deletion(),
    ),
    pager(next, { skipped }),
  ];
}

/** Creates an input for a JSON number, which is sent as typed so that it is not rounded. */
const numberField = (name, label, value) =>
  field(name, label, {
    value,
    required: true,
    pattern: "-?(0|[1-9][0-9]*)(\\.[0-9]+)?([eE][+\\-]?[0-9]+)?",
    title: "A number, such as 10 or -2.5",
  });
const numberUpdate = (operation, key, number) =>
  `{"${operation}":{${JSON.stringify(key)}:${number}}}`;

/** Creates the button that adds to a score or to a numeric field. */
const incrementButton = ({ url, target }, key) =>
  button("Increment", () => {
    const headers = idempotent();
    dialog(`Increment in ${target}`, numberField("amount", "Amount", 1), ({ amount }) =>
      post(url, { target, headers, body: numberUpdate("increment", key, amount) }),
    );
  });

async function set(record) {
  const { url, target } = record;
  const page = await readParts(record);
  const add = () =>
    dialog(
      `Add a member in ${target}`,
      [field("member", "Member", { required: true }), ttlField()],
      ({ member, ttl_seconds }) =>
        post(url, { target, query: { ttl_seconds }, json: { add: [member] } }),
    );
  const items = page.members.map((member) => part(record, member));
  return collection(record, page, "member", items, add);
}

async function sortedSet(record) {
  const { url, target, after, order, skipped } = record;
  const page = await readParts(record, order !== "ascending" && "true");
  const assign = ({ member, score, ttl_seconds }) =>
    post(url, { target, query: { ttl_seconds }, body: numberUpdate("set", member, score) });
  const add = () =>
    dialog(
      `Add a member in ${target}`,
      [field("member", "Member", { required: true }), numberField("score", "Score"), ttlField()],
      assign,
    );
  const firstRank = 1 + (after ? Number(skipped) : 0);
  const items = page.members.map(({ member, score, expires_at }, index) => {
    const text = JSON.stringify(score);
    const edit = () =>
      dialog(
        `Set the score in ${target}`,
        [numberField("score", "Score", text), ttlField(expires_at)],
        (values) => assign({ ...values, member }),
      );
    const details = h(
      "p",
      h("code", text),
      muted(` · rank ${firstRank + index}`, expires_at && ` · expires ${time(expires_at)}`),
    );
    return part(record, member, details, [button("Edit", edit), incrementButton(record, member)]);
  });
  return collection(record, page, "member", items, add);
}

async function map(record) {
  const { url, target } = record;
  const page = await readParts(record);
  const add = () =>
    dialog(
      `Add a field in ${target}`,
      [
        field("key", "Field", { required: true }),
        field("body", "Value (JSON)", { rows: 6, required: true }),
        ttlField(),
      ],
      ({ key, body, ttl_seconds }) =>
        put(url + path`/${key}`, {
          target,
          body,
          query: { ttl_seconds },
          headers: { "If-None-Match": "*" },
        }),
    );
  const edit = async (fieldUrl) => {
    const { versions, condition } = await readValue(fieldUrl, target);
    editValue({ url: fieldUrl, target, isField: true }, condition, versions[0]);
  };
  const items = Object.entries(page.fields).map(([key, value]) => {
    const text = JSON.stringify(value);
    const isNumber = /^-?[0-9]/.test(text);
    return part(record, key, h("p", h("code", truncate(text, 200))), [
      button("Edit", () => edit(url + path`/${key}`)),
      isNumber && incrementButton(record, key),
    ]);
  });
  return collection(record, page, "field", items, add);
}
