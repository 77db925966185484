// The imports tab of the jobs page. See docs/guides/migration.md.

import { get, put, remove } from "./api.js";
import { bytes, count, number } from "./format.js";
import {
  actions,
  badge,
  button,
  card,
  dangerButton,
  dialog,
  empty,
  h,
  live,
  meter,
  name,
  prose,
  table,
} from "./ui.js";

const POLL_MS = 2000;
const IMPORT_PATH = "cluster/import";

const showFailures = ({ failures, counts }) =>
  dialog(
    `${number(failures.length)} of ${count(counts.failed, "failed version")}`,
    table(failures, {
      Object: ({ key, version }) => [name(key), h("p.muted", version)],
      Reason: ({ reason }) => prose(reason),
    }),
  );

function progress({ state, phase, message, counts: { checked, total } }) {
  const label = `${phase}: ${number(checked)} of ${number(total)}`;
  return [
    state === "running" && (total ? meter(checked, total, label) : phase),
    message && h("p.muted", prose(message)),
  ];
}

/** Copies the last changes and detaches the bucket, like `atoll import finish`. */
async function finishImport(query) {
  let job = await put(IMPORT_PATH, { query, json: {} });
  while (job.state === "running") {
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    job = await get(IMPORT_PATH, { query });
  }
  if (job.counts.extra > 0)
    throw new Error(
      `The source no longer has ${count(job.counts.extra, "imported version")}. ` +
        "Run `atoll import finish` to see your options.",
    );
  return remove(IMPORT_PATH, { query });
}

function importActions(job) {
  const query = { namespace: job.bucket };
  const effect = "The bucket stops using its source, and its lifecycle rules start to apply.";
  const finish = `Keep this page open while the remaining changes are copied. ${effect}`;
  const cancel = `${effect} Objects that have not been copied are no longer served.`;
  return actions(
    job.failures.length > 0 && button("Failures", () => showFailures(job)),
    job.state !== "running" && button("Repeat", () => put(IMPORT_PATH, { query, json: {} })),
    job.state === "succeeded"
      ? dangerButton("Finish", job.bucket, finish, () => finishImport(query))
      : dangerButton("Cancel import", job.bucket, cancel, () =>
          remove(IMPORT_PATH, { query: { ...query, force: "true" } }),
        ),
  );
}

export function imports({ placement }) {
  const list = async () =>
    table(
      (await get("cluster/imports", { placement })).imports,
      {
        Bucket: (job) => [
          h("strong", job.bucket),
          h("p.muted", name(`${job.endpoint}/${job.source_bucket}`)),
        ],
        State: (job) => badge(job.state),
        Progress: progress,
        Copied: ({ counts }) => [
          `${count(counts.copied, "version")}, ${bytes(counts.copied_bytes)}`,
          counts.extra > 0 && h("p", badge(`${number(counts.extra)} no longer in the source`, "warn")),
        ],
        Actions: importActions,
      },
      empty("No imports", prose("To migrate from another S3 store, run `atoll import start URL`.")),
    );
  return card(null, null, live(list, POLL_MS));
}
