// The overview page: regions and links, convergence, traffic and problems.

import { get, nodeStatuses, post, regionNames, state } from "./api.js";
import { bytes, count, duration, number, truncate, words } from "./format.js";
import { survives } from "./storage.js";
import {
  badge,
  button,
  card,
  empty,
  h,
  header,
  link,
  live,
  meter,
  muted,
  prose,
  table,
  toneOf,
} from "./ui.js";

const POLL_MS = 2000;
/** Usage and capacity change slowly, and each query involves all nodes of a region. */
const SLOW_POLL_MS = 30_000;
/** A region that is further behind does not count toward the failure tolerance. */
const SPARE_LAG_MS_MAX = 60_000;
const SAMPLES_MAX = 90;
/** Larger clusters are drawn as a tree. */
const ELLIPSE_REGIONS_MAX = 6;

/** Traffic while the overview was open, oldest first. Nodes store no history. */
const samples = [];
let previous = { at: 0, counters: new Map() };

const slowResponses = new Map();

/** Returns a response that is at most `SLOW_POLL_MS` old, or null if the request fails. */
async function getRecent(url, target) {
  const id = `${url} ${target}`;
  const cached = slowResponses.get(id);
  if (cached && performance.now() - cached.at < SLOW_POLL_MS) return cached.body;
  const body = await get(url, { target }).catch(() => null);
  if (body) slowResponses.set(id, { at: performance.now(), body });
  return body;
}

export function overviewPage() {
  const { cluster, version } = state.topology;
  slowResponses.clear();
  return [
    header("Overview", `Cluster ${cluster}, running Atoll ${version}`),
    live(overview, POLL_MS),
  ];
}

async function loadRegion(name) {
  const digest = get("cluster/digest", { target: name }).catch(() => null);
  const storage = getRecent("cluster/storage", name);
  try {
    const nodes = await nodeStatuses(name);
    const { state: health, peers } = nodes[0];
    return { name, nodes, health, peers, digest: await digest, space: spaceOf(await storage) };
  } catch (error) {
    if (name === state.topology.region) throw error;
    return { name, nodes: [], health: "unreachable", peers: [] };
  }
}

/** Returns the digest of each region in a placement. */
function loadPlacement({ name: placement, regions }) {
  const load = async (target) => ({
    name: `${target} (${placement})`,
    peers: [],
    digest: await get("cluster/digest", { target, placement }).catch(() => null),
  });
  return Promise.all(regions.map(load));
}

async function overview() {
  const namespaces = getRecent("data");
  const placements = Promise.all(state.topology.placements.map(loadPlacement));
  const regions = await Promise.all(regionNames().map(loadRegion));
  const nodes = regions.flatMap((region) => region.nodes);
  recordTraffic(nodes);
  const healthy = regions.filter(({ health }) => health === "healthy").length;
  const { rate, latencyMs } = samples.at(-1) ?? {};
  const links = regions.flatMap(({ name, peers }) =>
    peers.map((peer) => ({ from: name, ...peer })),
  );
  const hasHubs = regions.some(({ name }) => hubsOf(name).length);
  return [
    h(
      ".tiles",
      tile(
        "Healthy regions",
        `${healthy} of ${regions.length}`,
        muted(`${count(nodes.length, "node")} responding`),
        healthy === regions.length ? "good" : "warn",
      ),
      convergence(regions, ...(await placements).filter(({ length }) => length)),
      failureTolerance(regions),
      capacity(regions),
      contents(await namespaces),
      tile("Requests/s", number(rate), sparkline(samples.map((sample) => sample.rate))),
      tile(
        "Mean latency",
        duration(latencyMs),
        sparkline(samples.map((sample) => sample.latencyMs ?? 0)),
      ),
    ),
    h(
      ".split",
      hasHubs || regions.length > ELLIPSE_REGIONS_MAX
        ? card(
            "Replication",
            hasHubs && muted("Thin lines lead to fallback hubs"),
            tree(regions, links),
          )
        : card("Replication", muted("Round-trip times"), diagram(regions, links)),
      h(".stack", state.topology.dev && partitionControls(regions), problems(regions)),
    ),
    card("Durability", null, durability(regions)),
    regions.length > 1 &&
      card("Exposure", muted("Data that is waiting to be replicated"), exposure(regions)),
    card(
      "Links",
      hasHubs && muted("Working links through hubs are omitted"),
      table(
        links.filter(({ via, link }) => !via || link !== "up"),
        {
          Link: (link) => `${link.from} → ${link.region}`,
          State: (link) => badge(link.link),
          "Round trip": (link) => duration(link.rtt_ms),
          "Backlog to send": (link) => count(link.backlog_changes, "change"),
          "Lag behind peer": (link) => duration(link.lag_ms),
        },
        empty("No links", "This cluster has one region. Add another on the Regions page."),
      ),
    ),
  ];
}

function recordTraffic(nodes) {
  const at = performance.now();
  if (at - previous.at < POLL_MS / 2 && previous.counters.size) return;
  const counters = new Map(
    nodes.map(({ region, node, requests }) => [`${region}/${node}`, requests]),
  );
  // Counters restart at zero with their node.
  const increase = (field) =>
    [...counters].reduce(
      (sum, [node, now]) =>
        sum + Math.max(0, now[field] - (previous.counters.get(node) ?? now)[field]),
      0,
    );
  const requests = increase("count");
  if (previous.counters.size) {
    samples.push({
      rate: (1000 * requests) / (at - previous.at),
      latencyMs: requests ? (1000 * increase("seconds")) / requests : null,
    });
    samples.splice(0, samples.length - SAMPLES_MAX);
  }
  previous = { at, counters };
}

const tile = (title, value, detail, tone = "") =>
  h("section.card.tile", h("h2", title), h(`strong.${tone}`, value), detail);

/** Adds up the disks of a region that are in service. Returns null if there are none. */
function spaceOf(storage) {
  const disks = (storage?.nodes ?? [])
    .flatMap((node) => node.disks ?? [])
    .filter(({ state }) => ["healthy", "full"].includes(state));
  const total = sumOf(disks, "total_bytes");
  return total ? { total, free: sumOf(disks, "available_bytes") } : null;
}

const sumOf = (rows, field) => rows.reduce((sum, row) => sum + (row[field] ?? 0), 0);

/** Shows the region with the least free space, because regions replicate the same data. */
function capacity(regions) {
  const known = regions.filter(({ space }) => space);
  const [fullest] = known.sort((one, other) => one.space.free - other.space.free);
  if (!fullest) return tile("Capacity", "Unknown", muted("No usable disks were reported"), "warn");
  const { total, free } = fullest.space;
  const detail = meter(total - free, total, `of ${bytes(total)} in ${fullest.name}`);
  return tile("Capacity", `${bytes(free)} free`, detail, free < total / 10 ? "warn" : "");
}

function contents(list) {
  const summary = (title, container, isIncluded) => {
    if (!list) return tile(title, "Unknown", muted("The usage query failed"), "warn");
    // Names that end with a slash are the totals of tenants.
    const rows = list.usage.filter((row) => !row.namespace.endsWith("/") && isIncluded(row));
    const qualifier = list.unreachable_placements ? "At least " : "";
    const detail = `${bytes(sumOf(rows, "used_bytes"))} in ${count(rows.length, container)}`;
    return tile(title, qualifier + number(sumOf(rows, "used_records")), muted(detail));
  };
  return [
    summary("Objects", "bucket", (row) => row.is_bucket),
    summary("Records", "namespace", (row) => !row.is_bucket),
  ];
}

function isCurrent({ nodes, peers }) {
  const incoming = nodes[0].exposure?.incoming;
  const isBehind = incoming?.bytes > 0 && incoming.oldest_ms > SPARE_LAG_MS_MAX;
  return !isBehind && peers.some(({ link }) => link === "up");
}

/** Shows how many more regions, and nodes in a region, can fail without losing replicated data. */
function failureTolerance(regions) {
  const result = (value, detail, tone) => tile("Failure tolerance", value, muted(detail), tone);
  const reports = regions
    .filter(({ nodes, health }) => nodes.length && health !== "recovering")
    .map((region) => ({ ...region, ...region.nodes[0].durability }));
  const failed = reports.find(({ state }) => ["lost", "unavailable"].includes(state));
  if (failed) return result("None", `Data is ${failed.state} in ${failed.name}`, "bad");
  if (!reports.length || reports.some((report) => report.failure_tolerance == null))
    return result("Unknown", "Waiting for a survey of the data", "warn");
  const nodes = Math.min(...reports.map((report) => report.failure_tolerance));
  const linked = reports.filter(isCurrent);
  const groups = [regionNames(), ...state.topology.placements.map(({ regions }) => regions)];
  const replicas = groups.map((group) => linked.filter(({ name }) => group.includes(name)).length);
  const spare = Math.min(...replicas) - 1;
  if (spare < 1) {
    const scope = replicas[0] > 1 ? "A placement has" : "The data has";
    return result(count(nodes, "node"), `${scope} no spare region`, nodes ? "" : "warn");
  }
  const isIntact = linked.filter(({ state }) => state === "complete").length === regions.length;
  const detail = `${count(nodes, "node")} within a region`;
  return result(count(spare, "region"), detail, isIntact ? "good" : "warn");
}

/** Describes the first group of regions that has not converged. */
function convergence(regions, ...otherGroups) {
  const result = (value, tone, detail) => tile("Digests", value, muted(detail), tone);
  const missing = regions.filter(({ digest }) => !digest).map(({ name }) => name);
  if (missing.length) return result("Unknown", "warn", `No digest from ${missing.join(", ")}`);
  const differs = (field) => (index) =>
    new Set(regions.map(({ digest }) => JSON.stringify(digest[field][index]))).size > 1;
  const partitions = [...regions[0].digest.partitions.keys()];
  const different = partitions.filter(differs("partitions"));
  if (!different.length && regions.some(({ nodes }) => nodes?.[0]?.exposure?.incoming.bytes))
    return result("Replicating", "", "Object data is in transit");
  if (!different.length && otherGroups.length) return convergence(...otherGroups);
  if (!different.length) return result("Converged", "good", "All replicas hold the same data");
  // Regions that have applied the same changes must have the same digest.
  if (!different.every(differs("vector")))
    return result("Diverged", "bad", "Run atoll scrub to repair");
  const isLinked = regions.every(({ peers }) => peers.every((peer) => peer.link === "up"));
  return result(
    isLinked ? "Replicating" : "Out of sync",
    isLinked ? "" : "warn",
    `Changes pending in ${count(different.length, "partition")}`,
  );
}

function sparkline(values) {
  if (values.length < 2) return muted("Collecting samples…");
  const max = Math.max(...values) || 1;
  const line = `M${values.map((value, index) => `${(100 * index) / (values.length - 1)} ${27 - (25 * value) / max}`).join("L")}`;
  return h(
    "svg.sparkline",
    { viewBox: "0 0 100 28", preserveAspectRatio: "none", "aria-hidden": "true" },
    h("path.area", { d: `${line}V28H0z` }),
    h("path", { d: line }),
  );
}

/** Draws the regions on an ellipse. The table of links is the accessible equivalent. */
function diagram(regions, links) {
  const scale = Math.max(1, regions.length / 5);
  const [radiusX, radiusY] = [(innerWidth < 700 ? 150 : 240) * scale, 170 * scale];
  const placed = regions.map((region, index) => {
    const angle = 2 * Math.PI * (index / regions.length + (regions.length === 2 ? 0.125 : 0));
    return { ...region, x: -radiusX * Math.sin(angle), y: -radiusY * Math.cos(angle) };
  });
  const edges = placed.flatMap((one, index) =>
    placed.slice(0, index).map((other) => edge(one, other, links, regions.length)),
  );
  const ys = placed.map(({ y }) => y);
  const [top, bottom] = [Math.min(...ys) - 65, Math.max(...ys) + 65];
  const viewBox = [-radiusX - 85, top, 2 * radiusX + 170, bottom - top].join(" ");
  return h(
    "svg.diagram",
    { viewBox, role: "img", "aria-label": describe(regions) },
    edges,
    placed.map(vertex),
  );
}

const hubsOf = (name) => state.topology.regions.find(({ region }) => region === name)?.hubs ?? [];

/** Draws each spoke to the right of its preferred hub. Arcs on the left connect the mesh. */
function tree(regions, links) {
  const [columnWidth, rowHeight, halfWidth, arcWidth] = [innerWidth < 700 ? 190 : 300, 44, 70, 50];
  const parent = ({ name }) =>
    hubsOf(name).find((hub) => regions.some((other) => other.name === hub));
  const children = Map.groupBy(regions, parent);
  const placed = [];
  let rows = 0;
  const place = (region, x) => {
    const first = rows;
    for (const child of children.get(region.name) ?? []) place(child, x + columnWidth);
    rows = Math.max(rows, first + 1);
    placed.push({ ...region, x, y: (rowHeight * (first + rows)) / 2 });
  };
  for (const region of children.get(undefined)) place(region, 0);
  const connector = (one, other) => {
    const isMesh = !parent(one) && !parent(other) && one.y < other.y;
    if (!isMesh && !hubsOf(one.name).includes(other.name)) return null;
    const bend = isMesh
      ? -halfWidth - 15 - (arcWidth * (other.y - one.y)) / (rowHeight * rows)
      : (one.x + other.x) / 2;
    const end = other.x + (isMesh ? -halfWidth : halfWidth);
    const kind = isMesh || parent(one) === other.name ? "" : ".fallback";
    return h(
      `g.edge${kind}.${toneOf(linksBetween(one, other, links).worst.link)}`,
      h("path", {
        d: `M${one.x - halfWidth} ${one.y}C${bend} ${one.y} ${bend} ${other.y} ${end} ${other.y}`,
      }),
    );
  };
  const label = ({ name, health, x, y }) =>
    h(
      `g.vertex.${toneOf(health)}`,
      { transform: `translate(${x} ${y})` },
      h("rect", { x: -halfWidth, y: -18, width: 2 * halfWidth, height: 36, rx: 10 }),
      h("text.title", { y: -2 }, truncate(name, 17)),
      h("text", { y: 12 }, words(health)),
    );
  const width = Math.max(...placed.map(({ x }) => x)) + 2 * halfWidth + arcWidth + 20;
  const height = rowHeight * rows + 20;
  const viewBox = [-halfWidth - arcWidth - 5, -10, width, height].join(" ");
  return h(
    "svg.diagram.tree",
    { viewBox, height, role: "img", "aria-label": describe(regions) },
    placed.flatMap((one) => placed.map((other) => connector(one, other))),
    placed.map(label),
  );
}

const describe = (regions) => regions.map(({ name, health }) => `${name} is ${health}`).join(", ");

/** Returns the reports from both ends of a link, and the report with the worse state. */
function linksBetween(one, other, links) {
  const ends = [one.name, other.name];
  const both = links.filter((link) => ends.includes(link.from) && ends.includes(link.region));
  const worst = both.find(({ link }) => link === "paused") ??
    both.find(({ link }) => link !== "up") ??
    both[0] ?? { link: "unknown" };
  return { both, worst };
}

function edge(one, other, links, regionCount) {
  const { both, worst } = linksBetween(one, other, links);
  const backlog = both.reduce((sum, link) => sum + link.backlog_changes, 0);
  const lines = [
    worst.link === "up" ? duration(worst.rtt_ms) : words(worst.link),
    ...(backlog
      ? [
          `${number(backlog)} queued`,
          `lag ${duration(Math.max(...both.map((link) => link.lag_ms)))}`,
        ]
      : []),
  ];
  const line = { x1: one.x, y1: one.y, x2: other.x, y2: other.y };
  // The diagonals of a square cross at their midpoints, where their labels would overlap.
  const along = (axis) => one[axis] + (other[axis] - one[axis]) * (regionCount === 4 ? 0.38 : 0.5);
  const height = 16 * lines.length + 10;
  return h(
    `g.edge.${toneOf(worst.link)}`,
    h("line", line),
    regionCount <= 5 &&
      h(
        "g",
        { transform: `translate(${along("x")} ${along("y") - height / 2})` },
        h("rect", { x: -46, width: 92, height, rx: 13 }),
        lines.map((text, index) => h(index ? "text.detail" : "text", { y: 17 + 16 * index }, text)),
      ),
  );
}

function vertex({ name, health, nodes, digest, x, y }) {
  return h(
    `g.vertex.${toneOf(health)}`,
    { transform: `translate(${x} ${y})` },
    h("rect.halo", { x: -79, y: -45, width: 158, height: 90, rx: 19 }),
    h("rect", { x: -74, y: -40, width: 148, height: 80, rx: 14 }),
    h("text.title", { y: -12 }, truncate(name, 15)),
    h("text", { y: 8 }, words(health), nodes.length > 0 && ` · ${count(nodes.length, "node")}`),
    h("text.detail", { y: 26 }, digest ? `digest ${digest.root.slice(0, 8)}` : "no digest"),
  );
}

const durability = (regions) =>
  table(
    regions.map(({ name, nodes, space }) => ({ name, space, ...nodes[0]?.durability })),
    {
      Region: ({ name }) => h("strong", name),
      Data: ({ state = "unknown" }) => badge(state),
      Survives: survives,
      "Disk space": ({ space }) =>
        space ? `${bytes(space.free)} free of ${bytes(space.total)}` : "–",
    },
  );

function exposure(regions) {
  const pending = (direction) => (region) => {
    const data = region[direction];
    if (!data || (!data.bytes && region.unmeasured_partitions)) return badge("unknown");
    const unavailable = (direction === "outgoing" && region.unavailable_regions) || [];
    const unverified = unavailable.length > 0 && [
      badge("unverified", "warn"),
      muted(` Cannot confirm the copies in ${unavailable.join(", ")}`),
    ];
    if (!data.bytes) return unverified || muted("None");
    const stalled = data.oldest_ms < 15_000 ? "measuring the rate" : "no progress";
    const progress =
      data.catch_up_ms === null
        ? stalled
        : `${bytes(data.bytes_per_second)}/s, ${duration(data.catch_up_ms)} left`;
    return [
      h("strong", region.unmeasured_partitions || unverified ? "At least " : "", bytes(data.bytes)),
      muted(` oldest ${duration(data.oldest_ms)}, ${progress}`),
      unverified && h("", unverified),
    ];
  };
  return table(
    regions.map(({ name, nodes }) => ({ name, ...nodes[0]?.exposure })),
    {
      Region: ({ name }) => h("strong", name),
      "Only in this region": pending("outgoing"),
      "Yet to arrive": pending("incoming"),
    },
  );
}

function problems(regions) {
  const found = regions.flatMap(({ name, nodes }) => {
    const unreachable = {
      summary: "No node responds.",
      remedy:
        "Check the region's nodes and network. If the region is permanently lost, evict it on the Regions page.",
    };
    return (nodes.length ? nodes.flatMap((node) => node.problems) : [unreachable]).map(
      (problem) => ({ name, ...problem }),
    );
  });
  const line = ([summary, same]) =>
    h("", h("strong", [...new Set(same.map(({ name }) => name))].join(", ")), ": ", summary);
  const summaries = (list) => [...Map.groupBy(list, ({ summary }) => summary)];
  const items = [...Map.groupBy(found, ({ remedy }) => remedy)].map(([remedy, same]) =>
    h("li", summaries(same).map(line), h("p.muted", prose(remedy))),
  );
  return card(
    "Problems",
    items.length > 0 && badge(String(summaries(found).length), "warn"),
    items.length
      ? h("ul.problems", { tabindex: 0, "aria-label": "Problems" }, items)
      : empty("No active problems"),
  );
}

function partitionControls(regions) {
  const setLink = (target, peer, action) => post(`cluster/links/${peer}/${action}`, { target });
  const control = ({ name, peers }) => {
    const isCut = peers.every(({ link }) => link === "paused");
    // Either end can pause a link, so healing resumes both ends.
    const change = (action) => () =>
      Promise.all(
        peers.flatMap(({ region }) => [
          setLink(name, region, action),
          setLink(region, name, action),
        ]),
      );
    return isCut
      ? button(`Heal ${name}`, change("resume"), "primary")
      : button(`Cut off ${name}`, change("pause"));
  };
  return (
    regions.length > 1 &&
    card(
      "Try a network partition",
      badge("development"),
      h(
        ".body.stack",
        h(
          "ol",
          h("li", "Cut off a region."),
          h(
            "li",
            link("Write the same key", "records", {
              namespace: "demo",
              tab: "registers",
              key: "greeting",
            }),
            " on both sides.",
          ),
          h("li", "Heal the region and watch the digests converge."),
          h("li", link("Restore the losing version", "conflicts"), "."),
        ),
        h(".actions", regions.map(control)),
      ),
    )
  );
}
