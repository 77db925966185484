// The regions page: membership, nodes and links.

import { get, nodeStatuses, post, remove } from "./api.js";
import { bytes, count, duration } from "./format.js";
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
  ];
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

function regionCard({ region, state, ready_partitions }, partitions) {
  const url = `cluster/regions/${region}`;
  const buttons = [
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
    [region, " ", badge(state)],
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
    h("", ["leaving", "evicting"].includes(state) && live(departure, 3000)),
    state === "removed"
      ? h("p.body.muted", "To let this region join again, run atoll region readmit.")
      : live(() => details(region), 3000),
  );
}

async function details(target) {
  const [{ nodes, partitions, settled }, statuses] = await Promise.all([
    get("cluster/nodes", { target }),
    nodeStatuses(target),
  ]);
  const rows = nodes.map((node) => ({
    ...node,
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
                "The node's replicas move to the remaining nodes of the region.",
                change(`nodes/${node}/remove`),
              ),
          )),
    }),
    table(statuses[0].peers, {
      Link: (peer) => `${target} → ${peer.region}`,
      State: (peer) => [badge(peer.link), peer.link !== "up" && h("p.muted", peer.last_error)],
      Lag: (peer) => duration(peer.lag_ms),
      Backlog: (peer) => count(peer.backlog_changes, "change"),
      Actions: ({ region, link }) =>
        link === "paused"
          ? button("Resume", change(`links/${region}/resume`))
          : dangerButton(
              "Pause",
              region,
              `Replication between ${target} and ${region} stops until you resume it in ${target}. That can require opening the console of ${target}.`,
              change(`links/${region}/pause`),
            ),
    }),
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
