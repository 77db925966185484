// The regions page: membership, nodes and links.

import { get, nodeStatuses, post, remove } from "./api.js";
import { bytes, count, duration } from "./format.js";
import { invitesCard } from "./invites.js";
import {
  actions,
  badge,
  button,
  card,
  dangerButton,
  dialog,
  field,
  h,
  header,
  live,
  meter,
  notice,
  prose,
  table,
} from "./ui.js";

export function regionsPage() {
  const list = async () => {
    const { regions, partitions } = await get("cluster/regions");
    return regions.map((region) =>
      h("", { "data-key": region.region }, regionCard(region, partitions)),
    );
  };
  return [
    header(
      "Regions and nodes",
      "Membership, capacity and partition leadership",
      button("Add region", addRegion, "primary"),
    ),
    live(list, 3000),
    live(invitesCard, 3000),
    live(dnsCard, 3000),
    live(upgradeCard, 10000),
  ];
}

async function upgradeCard() {
  const { state, feature_level, target_level, obstacle, nodes } = await get("cluster/upgrade");
  if (state === "finalized") return [];
  return card(
    `Upgrade from feature level ${feature_level} to ${target_level}`,
    state === "ready"
      ? dangerButton(
          "Finalize",
          "finalize",
          "The cluster starts to use new formats. Afterward, no node can be downgraded.",
          () => post("cluster/upgrade/finalize", { headers: { "Atoll-Timeout-Ms": "15000" } }),
        )
      : badge(state, "warn"),
    obstacle && notice("warn", prose(obstacle)),
    table(nodes, {
      Node: ({ node }) => h("strong", node),
      Version: ({ version }) => version ?? "–",
      Supports: ({ supported_level }) => supported_level ?? "–",
      "Feature level": (node) => node.feature_level ?? badge("unreachable"),
    }),
  );
}

async function dnsCard() {
  const { zone, regions, servers } = await get("cluster/dns");
  if (!zone && !regions.some(({ drained }) => drained)) return [];
  const health = (server, region) => {
    const probed = server.regions.find((probed) => probed.region === region);
    if (!probed) return "–";
    const { healthy_addresses, errors, responses } = probed;
    return [
      badge(healthy_addresses.length ? "up" : "down"),
      ` ${count(responses, "response")}`,
      h("p.muted", [...healthy_addresses, ...errors].join(", ")),
    ];
  };
  return card(
    zone ? `DNS routing for ${zone}` : "DNS routing",
    [],
    table(regions, {
      Region: ({ region }) => h("strong", region),
      Routing: ({ drained }) => (drained ? badge("drained", "warn") : badge("active")),
      ...Object.fromEntries(
        servers.map((server) => [server.name, ({ region }) => health(server, region)]),
      ),
      Actions: ({ region, drained }) =>
        drained
          ? button("Resume routing", () => post(`cluster/dns/${region}/resume`))
          : dangerButton(
              "Drain clients",
              region,
              "Clients of the global name move to other regions. The region keeps serving requests.",
              () => post(`cluster/dns/${region}/drain`),
            ),
    }),
    servers.map(({ name, error }) => error && notice("warn", prose(`${name}: ${error}`))),
  );
}

function addRegion() {
  dialog(
    "Add region",
    [
      h(
        "p",
        "Start the region's nodes first. The region becomes active after it has copied all data.",
      ),
      field("region", "Name", { required: true }),
      field("nodes", "Nodes", {
        hint: "Comma-separated NAME=HOST:PORT with QUIC addresses. Defaults to the nodes in regions.toml.",
      }),
    ],
    (query) => post("cluster/regions", { query }),
    { label: "Add" },
  );
}

function demote(region, primary, takeover) {
  dialog(
    `Use ${region} as a secondary`,
    [
      h("p", "A secondary serves reads locally and forwards writes. Its homes move to a primary."),
      field("primary", "Preferred primary", {
        value: primary ?? "",
        hint: "Defaults to the first available primary.",
      }),
      field("takeover_after_ms", "Take over after (ms)", {
        type: "number",
        min: 1,
        value: takeover ?? "",
        hint: "Time without a primary after which the region executes writes. Leave empty to reject them.",
      }),
    ],
    (query) => post(`cluster/regions/${region}/demote`, { query }),
  );
}

function promote(region) {
  dialog(
    `Promote ${region}`,
    [
      h("p", "The region executes the writes of its clients. Other primaries remain primaries."),
      field("force", "Force", {
        options: ["false", "true"],
        value: "false",
        hint: "Proceeds without a majority of regions. Use this only if the unreachable regions are down.",
      }),
    ],
    (query) => post(`cluster/regions/${region}/promote`, { query }),
    { label: "Promote" },
  );
}

async function forwarding(target) {
  const { regions, taken_over } = await get("cluster/regions", { target });
  if (taken_over) return notice("warn", "This secondary executes writes until a primary is ready.");
  const { primary, takeover_after_ms: takeover } = regions.find(({ region }) => region === target);
  return h(
    "p.body.muted",
    `Forwards writes to ${primary ?? "the first available primary"}. `,
    takeover
      ? `Takes over after ${duration(takeover)} without a primary.`
      : "Does not take over automatically.",
  );
}

function regionCard(
  { region, state, suspended, role, primary, takeover_after_ms, ready_partitions },
  partitions,
) {
  const url = `cluster/regions/${region}`;
  const isSecondary = state === "active" && role === "secondary";
  const buttons = [
    isSecondary && button("Promote", () => promote(region)),
    state === "active" &&
      button(isSecondary ? "Edit forwarding" : "Demote", () =>
        demote(region, primary, takeover_after_ms),
      ),
    ["active", "leaving"].includes(state) &&
      dangerButton(
        "Resume homes",
        region,
        "After a restart, the region serves strong requests without waiting for unreachable nodes and regions. If a disk was restored or lost data, a lock can be granted twice.",
        () => post("cluster/homes/resume", { target: region }),
      ),
    state === "active" &&
      dangerButton(
        "Decommission",
        region,
        "The region stops accepting writes, ships its data and leaves the cluster. No data is lost.",
        () => post(`${url}/decommission`),
      ),
    state === "leaving" && button("Cancel decommission", () => remove(`${url}/decommission`)),
    !["removed", "evicting"].includes(state) &&
      dangerButton(
        "Evict",
        region,
        "Evict only a region that is permanently lost. Writes that no other region has received are abandoned.",
        () => post(`${url}/evict`),
      ),
  ];
  const departure = async () =>
    notice("warn", (await get(url)).waiting_for ?? "The region is leaving.");
  return card(
    [region, " ", badge(state), " ", isSecondary && badge(role)],
    buttons,
    h(
      "",
      state === "joining" &&
        h(
          ".body",
          meter(
            ready_partitions,
            partitions,
            `${ready_partitions} of ${partitions} partitions copied`,
          ),
        ),
    ),
    h("", suspended && notice("warn", "An unfinished eviction has suspended this region.")),
    h("", isSecondary && live(() => forwarding(region), 3000)),
    h("", ["leaving", "evicting"].includes(state) && live(departure, 3000)),
    state === "removed"
      ? h("p.body.muted", "To let this region join again, run atoll region readmit.")
      : live(() => details(region), 3000),
  );
}

function editCap(target, peer, current) {
  const url = `cluster/links/${peer}/cap`;
  dialog(
    `Bandwidth between ${target} and ${peer}`,
    [
      field("mbit", "Cap in each direction (Mbit/s)", {
        type: "number",
        min: 1,
        value: current ?? "",
        hint: "All nodes and placements share the cap. Leave empty to remove it.",
      }),
    ],
    (query) => (query.mbit ? post(url, { target, query }) : remove(url, { target })),
  );
}

function encryptionState({ root_key, error, unencrypted_bytes }) {
  if (!root_key) return "Off";
  const pending = unencrypted_bytes > 0 && `${bytes(unencrypted_bytes)} left`;
  return [
    error ? badge("root key failing", "bad") : badge(pending || "encrypted", pending ? "warn" : "good"),
    h("p.muted", error ?? root_key),
  ];
}

async function details(target) {
  const [{ nodes, partitions, settled, rebuilding }, statuses] = await Promise.all([
    get("cluster/nodes", { target }),
    nodeStatuses(target),
  ]);
  const encryptions = await Promise.all(
    statuses.map(({ node }) =>
      get("cluster/encryption", { target: `${target}/${node}` }).catch(() => ({})),
    ),
  );
  const rows = nodes.map((node) => ({
    ...node,
    encryption: encryptions.find((encryption) => encryption.node === node.node),
    status: statuses.find((status) => status.node === node.node),
  }));
  const change = (url) => () => post(`cluster/${url}`, { target });
  const disk = ({ total_bytes, available_bytes }) =>
    meter(
      total_bytes - available_bytes,
      total_bytes,
      `${bytes(available_bytes)} free of ${bytes(total_bytes)}`,
    );
  const resync = ({ done, total }) => meter(done, total, `Resync: ${done} of ${total}`);
  return [
    table(rows, {
      Node: ({ node }) => h("strong", node),
      State: ({ state, status }) => [
        badge(status?.state ?? "unreachable"),
        " ",
        state !== "active" && badge(state),
      ],
      Zone: ({ zone }) => zone ?? "–",
      Disk: ({ status }) => (status?.disk ? disk(status.disk) : "–"),
      Encryption: ({ encryption }) => (encryption ? encryptionState(encryption) : "–"),
      Leadership: ({ leads }) => meter(leads, partitions, `${leads} of ${partitions} partitions`),
      Replicas: ({ copies, status }) => (status?.resync ? resync(status.resync) : copies),
      Actions:
        nodes.length > 1 &&
        (({ node, state }) =>
          actions(
            state === "active"
              ? button("Drain", change(`nodes/${node}/drain`))
              : button(state === "not_added" ? "Add" : "Reactivate", change(`nodes/${node}/add`)),
            state !== "not_added" &&
              dangerButton(
                "Remove",
                node,
                "The node's replicas move to the remaining nodes of the region. Keep its disks until atoll node check destroy succeeds.",
                change(`nodes/${node}/remove`),
              ),
          )),
    }),
    table(statuses[0].peers, {
      Link: (peer) => `${target} → ${peer.region}`,
      State: (peer) => [badge(peer.link), peer.last_error && h("p.muted", peer.last_error)],
      Lag: (peer) => duration(peer.lag_ms),
      Backlog: (peer) => count(peer.backlog_changes, "change"),
      Bandwidth: ({ region, cap_mbit }) =>
        button(cap_mbit ? `Cap: ${cap_mbit} Mbit/s` : "Set cap", () =>
          editCap(target, region, cap_mbit),
        ),
      Actions: ({ region, link }) =>
        link === "paused"
          ? button("Resume", change(`links/${region}/resume`))
          : dangerButton(
              "Pause",
              region,
              `The link between ${target} and ${region} closes until you resume it in ${target}. That can require opening the console of ${target}. Changes still travel through other regions.`,
              change(`links/${region}/pause`),
            ),
    }),
    rebuilding &&
      settled === partitions &&
      h(".body", "The data has not been confirmed as rebuilt. Keep all nodes running."),
    settled < partitions &&
      h(
        ".body",
        meter(
          settled,
          partitions,
          `Rebalancing: ${settled} of ${partitions} partitions are in place`,
        ),
      ),
  ];
}
