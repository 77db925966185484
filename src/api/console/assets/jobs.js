// The jobs page: background workers, backups, imports, sinks, log consumers and erasures.

import { PAGE_SIZE, get, path, post, regionNames, remove, state } from "./api.js";
import { bytes, count, duration, number, time, words } from "./format.js";
import { imports } from "./imports.js";
import { placementPicker } from "./placements.js";
import {
  actions,
  badge,
  button,
  card,
  dangerButton,
  empty,
  filter,
  h,
  header,
  link,
  live,
  meter,
  name,
  pager,
  picker,
  table,
  tabs,
} from "./ui.js";

const POLL_MS = 3000;

export const jobsPage = (params) => [
  header("Jobs", "Background work, backups and event delivery", placementPicker(params.placement)),
  tabs(
    params,
    { placement: params.placement },
    { workers, backups, imports, sinks, consumers, erasures },
  ),
];

/** Selects the node for data that each node keeps separately. Tenants can only select a region. */
export function nodePicker(selected) {
  const { region, node } = state.topology;
  if (!state.session.is_cluster_admin)
    return picker("node", "Region", regionNames(), selected ?? region);
  return live(async () => {
    const regions = (await get("cluster/regions")).regions.filter(
      (entry) => entry.state !== "removed",
    );
    const nodes = regions.flatMap((entry) => entry.nodes.map((name) => `${entry.region}/${name}`));
    return picker("node", "Node", nodes, selected ?? `${region}/${node}`);
  });
}

function workers({ node: target, placement, match = "" }) {
  const list = async () => {
    const { workers } = await get("cluster/workers", { target, placement });
    // Instances that have nothing to report share a row, because some exist once per partition.
    const groups = Map.groupBy(
      workers.filter((worker) => worker.path.includes(match)),
      (worker) => (worker.errors || worker.progress ? worker.path : worker.name),
    );
    const rows = [...groups].map(([label, all]) => ({
      ...all[0],
      label,
      instances: all.length,
      runs: all.reduce((sum, { runs }) => sum + runs, 0),
    }));
    rows.sort((one, other) => other.failing - one.failing || one.label.localeCompare(other.label));
    return table(
      rows,
      {
        Worker: ({ label, instances }) => (instances > 1 ? `${label} × ${instances}` : label),
        State: (worker) => badge(worker.failing ? "failing" : worker.state),
        Progress: ({ progress }) =>
          progress &&
          meter(
            progress.done,
            progress.total,
            `${number(progress.done)} of ${number(progress.total)}`,
          ),
        Runs: (worker) => number(worker.runs),
        Errors: ({ errors, last_error }) => [
          number(errors),
          last_error && h("p.muted", `${duration(last_error.age_ms)} ago: ${last_error.message}`),
        ],
      },
      empty("No workers match"),
    );
  };
  return card(null, [filter("match", "Filter by name"), nodePicker(target)], live(list, POLL_MS));
}

function backups({ placement }) {
  const start = (backup, label, operation) =>
    button(label, () => post(`cluster/backups/${backup.name}/${operation}`));
  const list = async () =>
    table(
      (await get("cluster/backups", { placement })).backups,
      {
        Backup: (backup) => [
          h("strong", backup.name),
          " ",
          backup.encrypted && badge("encrypted"),
          h("p.muted", backup.target),
        ],
        "Written by": (backup) => backup.region ?? "Read-only",
        Size: (backup) => bytes(backup.size_bytes),
        Restorable: ({ error, restorable, missing_chunks, warnings }) => [
          error ?? (!restorable.length && "No restore point yet"),
          restorable.map(({ from, through }) => h("p", `${time(from)} to ${time(through)}`)),
          missing_chunks > 0 && badge(`${count(missing_chunks, "chunk")} missing`, "bad"),
          warnings?.map((warning) => h("p.muted", warning)),
        ],
        Verified: ({ verified_at, damaged }) => [
          h("p", verified_at ? time(verified_at) : "Not yet"),
          damaged?.length > 0 && badge("damaged", "bad"),
        ],
        Actions: (backup) =>
          actions(
            backup.region && start(backup, "Back up now", "create"),
            start(backup, "Verify", "verify"),
          ),
      },
      empty("No backups are configured", "Add a [[backup]] table to regions.toml."),
    );
  const jobs = async () =>
    table(
      (await get("cluster/backup-jobs", { placement })).jobs.reverse().slice(0, PAGE_SIZE),
      {
        Requested: (job) => time(job.requested_at),
        Job: (job) => `${words(job.kind)} ${job.backup}`,
        State: (job) => badge(job.state),
        Result: ({ state, progress, message }) =>
          state === "running" ? meter(progress.percent, 100, progress.phase || "waiting") : message,
        Actions: (job) =>
          job.state === "running" &&
          dangerButton("Cancel job", job.backup, "The job stops. Its earlier changes remain.", () =>
            remove(`cluster/backup-jobs/${job.id}`),
          ),
      },
      empty("No recent jobs", "Scheduled archiving runs without a job."),
    );
  return [
    card("Backups", null, live(list, 5 * POLL_MS)),
    card("Recent jobs", null, live(jobs, POLL_MS)),
  ];
}

function sinks({ sink, placement, after }) {
  const list = async () =>
    table(
      (await get("cluster/sinks", { placement })).sinks,
      {
        Sink: (row) => h("strong", row.name),
        Protocol: (row) => row.protocol,
        ARN: (row) => h("code", row.arn),
        "Dead letters": (row) =>
          link(count(row.dead_letters, "event"), "jobs", { tab: "sinks", placement, sink: row.name }),
      },
      empty(
        "No sinks are configured",
        "Add a [[sink]] table to regions.toml to send events to a webhook, NATS or Kafka.",
      ),
    );
  return [card("Sinks", null, live(list, POLL_MS)), sink && deadLetters(sink, placement, after)];
}

function deadLetters(sink, placement, after) {
  const url = path`cluster/sinks/${sink}/dead-letters`;
  const replay = (query) => async () => {
    const { removed, dead_letters } = await post(`${url}/replay`, { placement, query });
    const delivered = `Delivered ${count(removed, "event")}`;
    if (dead_letters.length)
      throw new Error(
        `${delivered}. The sink rejected ${dead_letters.length}: ${dead_letters[0].reason}`,
      );
    return delivered;
  };
  const list = async () => {
    const page = await get(url, { placement, query: { after } });
    return [
      table(
        page.dead_letters,
        {
          Key: ({ namespace, key }) => name(`${namespace ?? ""}/${key ?? ""}`),
          Failed: (letter) => time(letter.failed_at),
          Reason: (letter) => letter.reason,
          Actions: ({ id }) =>
            actions(
              button("Replay", replay({ id })),
              dangerButton("Discard", sink, "The event will never be delivered.", () =>
                remove(url, { placement, query: { id } }),
              ),
            ),
        },
        empty("No dead letters"),
      ),
      pager(page.next),
    ];
  };
  return card(
    `Dead letters of ${sink}`,
    button("Replay this page", replay({ after })),
    live(list, POLL_MS),
  );
}

function consumers({ placement }) {
  const list = async () =>
    table(
      (await get("cluster/consumers", { placement })).consumers,
      {
        Consumer: (consumer) => consumer.name,
        State: (consumer) => badge(consumer.state),
        "Retained log": (consumer) => bytes(consumer.retained_bytes),
        Updated: (consumer) => time(consumer.updated_at),
        Actions: ({ name }) =>
          dangerButton(
            "Delete",
            name,
            "Changes that the consumer has not read can then be removed from the log.",
            () => remove(path`cluster/consumers/${name}`, { placement }),
          ),
      },
      empty("No consumers", "Backups, sinks and named change feeds appear here."),
    );
  return card("Log consumers", null, live(list, POLL_MS));
}

function erasures({ placement, after }) {
  const list = async () => {
    const page = await get("cluster/erasures", { placement, query: { after, limit: PAGE_SIZE } });
    return [
      table(
        page.erasures,
        {
          Scope: ({ namespace, key, prefix }) => name(`${namespace}/${key ?? `${prefix ?? ""}*`}`),
          State: (erasure) => badge(erasure.state),
          Regions: ({ regions }) =>
            regions.map((entry) => h("p", `${entry.region}: ${entry.state}`)),
          Requested: (erasure) => time(erasure.requested_at),
        },
        empty("No erasures", "atoll erase removes data from every file of every node."),
      ),
      pager(page.next),
    ];
  };
  return card("Erasures", null, live(list, POLL_MS));
}
