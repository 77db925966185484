// The namespace list, and each namespace's keys, change feed and settings.

import {
  LOCAL,
  PAGE_SIZE,
  canWrite,
  get,
  isAdmin,
  parseExactly,
  path,
  put,
  regionsOf,
  remove,
  request,
} from "./api.js";
import { bytes, number, time, truncate } from "./format.js";
import { handlersCard } from "./handlers.js";
import { placementColumn, placementField } from "./placements.js";
import { RECORD_TYPES, recordPage } from "./record.js";
import {
  badge,
  button,
  card,
  dangerButton,
  dialog,
  empty,
  facts,
  field,
  filter,
  go,
  h,
  header,
  icon,
  link,
  live,
  name,
  notice,
  pager,
  patch,
  table,
  tabs,
} from "./ui.js";

const EVENTS_MAX = 200;
const RECONNECT_MS = 2000;

export function recordsPage(params) {
  const { namespace, key } = params;
  if (key) return recordPage(params);
  const open = button(
    canWrite() ? "New record" : "Open record",
    () => openRecord(params),
    "primary",
  );
  if (!namespace)
    return [
      header(
        "Records",
        "Registers, counters, sets, maps, sorted sets and flags",
        isAdmin() && button("Create namespace", createNamespace),
        open,
      ),
      h(".card", live(namespaceList)),
    ];
  const lists = Object.keys(RECORD_TYPES).map((tab) => [tab, () => keyList({ ...params, tab })]);
  return [
    header(name(namespace), [link("Records", "records"), " / ", namespace], open),
    tabs(
      params,
      { namespace },
      {
        ...Object.fromEntries(lists),
        changes,
        settings: () => [settings(params), handlersCard(namespace)],
      },
    ),
  ];
}

/** Links to the page of the record or object that an event or a conflict refers to. */
export const keyLink = ({ namespace, type, key }) =>
  type === "object"
    ? link(name(key), "buckets", { bucket: namespace, key })
    : link(name(key), "records", { namespace, tab: `${type}s`, key });

function openRecord({ namespace, tab }) {
  dialog(
    "Choose a record",
    [
      field("namespace", "Namespace", {
        value: namespace,
        required: true,
        hint: "The first write creates the namespace.",
      }),
      field("tab", "Type", { options: Object.keys(RECORD_TYPES), value: tab }),
      field("key", "Key", { required: true }),
    ],
    (values) => go("records", values),
    { label: "Continue" },
  );
}

function createNamespace() {
  dialog(
    "Create namespace",
    [field("namespace", "Name", { required: true }), placementField()],
    async ({ namespace, placement }) => {
      await put(path`data/${namespace}`, { json: placement ? { placement } : {} });
      go("records", { namespace });
    },
    { label: "Create" },
  );
}

async function namespaceList() {
  const { usage, unreachable_placements = [] } = await get("data");
  const warning = (name) => notice("warn", `${name} is unreachable, so its usage is missing.`);
  const list = table(
    usage.filter(({ namespace }) => !namespace.endsWith("/")),
    {
      Namespace: ({ namespace }) => link([icon("records"), namespace], "records", { namespace }),
      Placement: placementColumn(),
      Keys: (row) => number(row.used_records),
      Size: (row) => bytes(row.used_bytes),
    },
    empty("No namespaces yet", "Write a record to create the first namespace."),
  );
  return [unreachable_placements.map(warning), list];
}

function keyList({ namespace, tab, prefix, after }) {
  const list = async () => {
    const page = await get(path`data/${namespace}/${tab}`, {
      query: { prefix, after, limit: PAGE_SIZE },
      headers: LOCAL,
    });
    return [
      table(
        page.keys,
        {
          Key: ({ key }) => link(name(key), "records", { namespace, tab, key }),
          ...(tab === "registers" && {
            Type: (row) => row.content_type,
            Size: (row) => bytes(row.size),
            Version: (row) => h("code", row.version),
          }),
          Members: tab.endsWith("sets") && ((row) => number(row.size)),
          Fields: tab === "maps" && ((row) => number(row.size)),
        },
        empty(`No ${tab.replace("_", " ")} here`, RECORD_TYPES[tab].description),
      ),
      pager(page.next),
    ];
  };
  return card(null, filter("prefix", "Filter by prefix"), live(list));
}

function changes({ namespace, prefix }) {
  const [status, list, events] = [h(""), h(""), []];
  const cancellation = new AbortController();
  const { signal } = cancellation;
  addEventListener("hashchange", () => cancellation.abort(), { once: true });
  let cursor;
  let isStale = true;
  const follow = async () => {
    try {
      const response = await request("GET", path`data/${namespace}/changes`, {
        query: { prefix, cursor },
        signal,
      });
      patch(status, badge("live", "good"));
      for await (const event of jsonLines(response)) {
        if (event.event === "error") throw new Error(event.detail);
        cursor = event.cursor ?? cursor;
        if (event.event !== "change") continue;
        events.unshift(event);
        events.splice(EVENTS_MAX);
        isStale = true;
      }
    } catch (error) {
      patch(status, notice("bad", error.message));
      if ([307, 400, 401, 403, 410].includes(error.status)) return;
    }
    if (!signal.aborted) setTimeout(follow, RECONNECT_MS);
  };
  // Rendering on a timer keeps a busy feed from freezing the page.
  const timer = setInterval(() => {
    if (isStale) patch(list, eventTable(events));
    isStale = false;
  }, 250);
  signal.onabort = () => clearInterval(timer);
  follow();
  return card(null, [filter("prefix", "Filter by prefix"), status], list);
}

async function* jsonLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let incomplete = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (incomplete + chunk.value).split("\n");
    incomplete = lines.pop();
    yield* lines.filter(Boolean).map(parseExactly);
  }
}

const eventTable = (events) =>
  table(
    events,
    {
      Key: (event) => [keyLink(event), " ", name(event.member ?? event.field ?? "")],
      Change: (event) => [badge(event.op), " ", event.conflict && badge("conflict", "warn")],
      Type: (event) => event.type,
      Value: ({ score, expires_at, op, value = op === "expire" ? expires_at : score }) =>
        value !== undefined &&
        h("code", truncate(typeof value === "string" ? value : JSON.stringify(value), 80)),
      Region: (event) => event.region,
      Time: (event) => time(event.time),
    },
    empty("Waiting for changes", "Writes from every region appear here as they arrive."),
  );

function settings({ namespace }) {
  const url = path`data/${namespace}`;
  const choicesIn = (placement) => [
    ["conflict_policy", "Conflict policy", null, "lww, siblings or custom:HANDLER"],
    [
      "default_consistency",
      "Default consistency",
      ["eventual", "local_quorum", "global_quorum", "strong"],
    ],
    ["home_region", "Home region", ["", ...regionsOf(placement)]],
    ["mode", "Write mode", ["", "home_writes"]],
  ];
  return live(async () => {
    const stored = await get(url);
    const choices = choicesIn(stored.placement);
    const current = (key) => stored[key] ?? "";
    const edit = () =>
      dialog(
        "Edit settings",
        choices.map(([key, label, options, hint]) =>
          field(key, label, {
            value: current(key),
            hint,
            options: options && [...new Set([...options, current(key)])],
          }),
        ),
        (values) => {
          if (values.default_consistency === "strong" && !values.home_region)
            throw new Error("Strong consistency requires a home region. Choose one.");
          const changed = Object.entries(values).filter(([key, value]) => value !== current(key));
          return put(url, {
            json: Object.fromEntries(changed.map(([key, value]) => [key, value || null])),
          });
        },
      );
    const drop = dangerButton(
      "Drop namespace",
      namespace,
      "All records, objects and settings of the namespace are deleted in every region.",
      () => remove(url).then(() => go("records")),
    );
    return card(
      "Settings",
      isAdmin() && [button("Edit settings", edit), drop],
      h(
        ".body",
        facts({
          Placement: stored.placement,
          ...Object.fromEntries(choices.map(([key, label]) => [label, current(key) || "None"])),
        }),
      ),
    );
  });
}
