// The storage page: space usage by tier, the redundancy of stripes, and disks.

import { get, regionNames, state } from "./api.js";
import { bytes, count, duration, number, words } from "./format.js";
import {
  badge,
  card,
  empty,
  facts,
  h,
  header,
  live,
  meter,
  notice,
  picker,
  prose,
  table,
} from "./ui.js";

const POLL_MS = 5000;

export function storagePage({ region = state.topology.region }) {
  const render = async () => {
    const storage = await get("cluster/storage", { target: region });
    // A node of release 1.0.0 has no such endpoint.
    const survey = await get("cluster/durability", { target: region }).catch(() => null);
    const isScanning = storage.nodes.some(({ scan }) => scan && scan !== "complete");
    return [
      isScanning && notice("warn", "These figures are incomplete until all scans have finished."),
      storage.lost_packs > 0 &&
        notice(
          "bad",
          prose(
            `${count(storage.lost_packs, "pack")} cannot be read. ` +
              "Run `atoll verify` to list the affected objects.",
          ),
        ),
      storage.cold_error && notice("bad", prose(storage.cold_error)),
      survey?.objects.length > 0 && card("Unreadable objects", null, unreadable(survey)),
      survey && card("Durability", null, durability(survey)),
      card("Tiers", null, tiers(storage)),
      card("Deleted data", null, reclaimable(storage)),
      card("Redundancy", null, redundancy(storage)),
      card("Disks", null, disks(storage)),
    ];
  };
  return [
    header(
      "Storage",
      "Object data by tier, erasure coding and disks",
      picker("region", "Region", regionNames(), region),
    ),
    live(render, POLL_MS),
  ];
}

export const survives = ({ kind, failure_tolerance: failures = null }) => {
  const unit = kind === "cold" || kind === "backups" ? "store" : "node";
  return failures === null ? "–" : count(failures, `more ${unit} failure`);
};

const durability = (survey) =>
  table(survey.durability.data, {
    Data: ({ kind, placement }) => h("strong", words(kind), placement && ` (${placement})`),
    State: (data) => badge(data.state),
    Survives: survives,
    Rebuilding: ({ rebuilding, total }) =>
      rebuilding > 0 ? meter(total - rebuilding, total, `${number(rebuilding)} left`) : "–",
  });

const unreadable = (survey) =>
  table(survey.objects, {
    Object: ({ bucket, key, version }) => h("code", `${bucket}/${key} (${version ?? "upload"})`),
    State: (object) => badge(object.state),
  });

const tiers = (storage) =>
  table(storage.tiers, {
    Tier: ({ tier }) => h("strong", words(tier)),
    Logical: (tier) => bytes(tier.logical_bytes),
    "Saved by deduplication": (tier) => bytes(tier.logical_bytes - tier.unique_bytes),
    "Saved by compression": (tier) => bytes(Math.max(0, tier.unique_bytes - tier.compressed_bytes)),
    Physical: (tier) => bytes(tier.physical_bytes),
  });

const reclaimable = (storage) =>
  facts({
    Reclaimable: bytes(storage.reclaimable_bytes ?? 0),
    "Returns within": storage.reclaimable_bytes
      ? duration(Math.max(60, storage.reclaimable_in_seconds) * 1000)
      : "–",
    "Returns when space runs low": bytes(storage.fragmented_bytes ?? 0),
  });

function redundancy(storage) {
  const total = storage.stripes.reduce((sum, stripes) => sum + stripes.count, 0);
  const isReplicated = storage.scheme?.startsWith("1+");
  return [
    facts({
      "Erasure coding": isReplicated ? "None: new data stays replicated" : (storage.scheme ?? "Paused"),
      "Cold store": storage.cold_target ?? "None",
      "Waiting to be packed or moved": bytes(storage.pending_bytes),
      "Degraded stripes": number(storage.degraded_stripes),
      Quarantine:
        (storage.quarantine?.held ?? [])
          .map((held) => `${words(held.kind)}: ${number(held.count)} (${bytes(held.bytes)})`)
          .join(", ") || "Empty",
      Repair: `${count(storage.queued_stripes, "stripe")} queued, ${bytes(storage.repaired_bytes)} done`,
    }),
    table(
      storage.stripes,
      {
        "Can lose": (stripes) => count(stripes.redundancy, "more shard"),
        Stripes: (stripes) => meter(stripes.count, total, number(stripes.count)),
      },
      empty("No stripes", "Object data is packed some minutes after it is written."),
    ),
  ];
}

const disks = (storage) =>
  table(
    storage.nodes.flatMap(({ node, disks }) =>
      (disks ?? [{ state: "unreachable" }]).map((disk) => ({ node, ...disk })),
    ),
    {
      Node: (disk) => disk.node,
      Disk: (disk) => disk.path && h("code", disk.path),
      Class: (disk) => disk.class && words(disk.class),
      State: (disk) => [badge(disk.state), disk.error && h("p.muted", prose(disk.error))],
      Used: ({ total_bytes: total, available_bytes: free }) =>
        total > 0 && meter(total - free, total, `${bytes(total - free)} of ${bytes(total)}`),
    },
  );
