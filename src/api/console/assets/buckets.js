// The bucket list, and each bucket's objects, search and settings.

import { PAGE_SIZE, canWrite, get, isAdmin, nullIfMissing, path, put } from "./api.js";
import { objectBrowser } from "./browser.js";
import { bytes, count, number, time } from "./format.js";
import { bucketLock, lockConfiguration } from "./lock.js";
import { breadcrumbs, objectPage, versionsTable } from "./object.js";
import { placementColumn, placementField } from "./placements.js";
import { all, getXml, s3, sendXml, text, xml } from "./s3.js";
import { cors, publicAccess, replaceStatements } from "./sharing.js";
import {
  actions,
  badge,
  button,
  card,
  code,
  dangerButton,
  dialog,
  empty,
  field,
  filter,
  go,
  h,
  header,
  icon,
  link,
  live,
  muted,
  name,
  pager,
  table,
  tabs,
} from "./ui.js";
import { website } from "./website.js";

export function bucketsPage(params) {
  const { bucket, key, prefix = "" } = params;
  if (key) return objectPage(params);
  if (!bucket) {
    return [
      header(
        "Buckets",
        "S3-compatible object storage",
        isAdmin() && button("Create bucket", createBucket, "primary"),
      ),
      h(".card", live(bucketList)),
    ];
  }
  return [
    header(name(bucket), breadcrumbs(bucket, prefix)),
    tabs(
      params,
      { bucket, prefix },
      {
        objects: objectBrowser,
        versions: ({ after, starts = "" }) =>
          card(
            null,
            filter("starts", "Filter by prefix"),
            live(() => versionsTable({ bucket, prefix: prefix + starts, after })),
          ),
        search,
        ...(isAdmin() && { policy, lifecycle, settings }),
      },
    ),
  ];
}

async function bucketList() {
  // A policy can allow listing buckets without allowing access to their usage.
  const [list, { usage }] = await Promise.all([
    getXml({}),
    get("data").catch(() => ({ usage: [] })),
  ]);
  const buckets = all(list, "Bucket").map((entry) => {
    const bucket = text(entry, "Name");
    return {
      bucket,
      created: text(entry, "CreationDate"),
      ...usage.find(({ namespace }) => namespace === bucket),
    };
  });
  return table(
    buckets,
    {
      Name: ({ bucket }) => link([icon("buckets"), bucket], "buckets", { bucket }),
      Placement: placementColumn(),
      Keys: (row) => number(row.used_records),
      Size: (row) => bytes(row.used_bytes),
      Created: (row) => time(row.created),
    },
    empty("No buckets yet", "A bucket holds files, and replicates them between regions."),
  );
}

const consistencyField = (value) =>
  field("level", "Consistency", {
    value,
    options: {
      local_quorum: "Local quorum (default)",
      strong: "Strong",
      global_quorum: "Global quorum",
      eventual: "Eventual",
    },
    hint: "Strong behaves like Amazon S3 in every region, but each request needs the home region.",
  });

function createBucket() {
  const nameField = field("bucket", "Name", {
    required: true,
    hint: "3 to 63 lowercase letters, digits, hyphens and dots",
  });
  dialog(
    "Create bucket",
    [nameField, placementField(), consistencyField("local_quorum")],
    async ({ bucket, placement, level }) => {
      // CreateBucket also succeeds if the caller already owns the bucket. Listing may be denied.
      const existing = await getXml({}, { prefix: bucket }).catch(() => null);
      if (all(existing, "Bucket").some((entry) => text(entry, "Name") === bucket))
        throw new Error(`The bucket ${bucket} already exists. Choose another name.`);
      const location = xml("CreateBucketConfiguration", xml("LocationConstraint", placement));
      const headers = { "Atoll-Consistency": level };
      await (placement
        ? sendXml("PUT", { bucket }, {}, location, headers)
        : s3("PUT", { bucket }, { headers }));
      go("buckets", { bucket });
    },
    { label: "Create" },
  );
}

function search({ bucket, prefix, q, after }) {
  const example = "tag.env=prod meta.owner=ann type^=image/ size>=1MiB modified<2027-01-01";
  const results = async () => {
    if (!q) {
      return (await get(path`data/${bucket}`)).search_index
        ? empty("Search by tag, metadata, content type, size or time", h("code", example))
        : empty(
            "Search is not enabled for this bucket",
            "An admin can enable the search index on the Settings tab.",
          );
    }
    const page = await get(path`data/${bucket}/search`, {
      query: { q, prefix, after, limit: PAGE_SIZE },
    });
    return [
      table(
        page.objects,
        {
          Key: ({ key }) => link(name(key), "buckets", { bucket, key }),
          Type: (object) => object.content_type,
          Tags: ({ tags }) =>
            Object.entries(tags ?? {}).map((tag) => [h("code", name(tag.join("="))), " "]),
          Size: (object) => bytes(object.size),
          Modified: (object) => time(object.last_modified),
        },
        empty(page.next ? "No matches on this page" : "No objects match"),
      ),
      pager(page.next),
    ];
  };
  return card(null, filter("q", "Search conditions", example), live(results));
}

function policy({ bucket }) {
  const query = { policy: true };
  return live(async () => {
    const value = (await s3("GET", { bucket }, { query }).catch(nullIfMissing))?.responseText;
    const edit = () =>
      dialog(
        "Edit bucket policy",
        field("body", "Policy", {
          value: value ?? '{\n  "Version": "2012-10-17",\n  "Statement": []\n}',
          rows: 16,
          required: true,
          hint: `An AWS-style policy. The objects are arn:aws:s3:::${bucket}/*.`,
        }),
        ({ body }) => s3("PUT", { bucket }, { query, body }),
      );
    return card(
      "Bucket policy",
      [
        button("Edit policy", edit),
        value &&
          dangerButton(
            "Delete policy",
            bucket,
            "The policy's grants and denials stop applying.",
            () => s3("DELETE", { bucket }, { query }),
          ),
      ],
      value
        ? h(".body", code(value))
        : empty("No bucket policy", "Roles and key policies determine who can access this bucket."),
    );
  });
}

/** The lifecycle actions that the editor supports: element, child element and label. */
const LIFECYCLE_ACTIONS = [
  ["Expiration", "Days", "Expire objects"],
  ["NoncurrentVersionExpiration", "NoncurrentDays", "Delete old versions"],
  ["AbortIncompleteMultipartUpload", "DaysAfterInitiation", "Abort uploads"],
];

const TRANSITION_CLASSES = ["STANDARD_IA", "INTELLIGENT_TIERING", "GLACIER_IR", "GLACIER"];

/** Changes one rule at a time, and keeps the XML of the others, which may use further features. */
function lifecycle({ bucket }) {
  const query = { lifecycle: true };
  const load = async () => all(await getXml({ bucket }, query).catch(nullIfMissing), "Rule");
  const replace = async (old, ...added) => {
    const rules = [...(await load()).filter((rule) => !rule.isEqualNode(old)), ...added];
    return rules.length
      ? sendXml("PUT", { bucket }, query, xml("LifecycleConfiguration", rules))
      : s3("DELETE", { bucket }, { query });
  };
  const add = dangerButton(
    "Add rule",
    bucket,
    "The rule also deletes existing data that is old enough.",
    (values) =>
      replace(
        null,
        xml(
          "Rule",
          xml("ID", values.id),
          xml("Filter", xml("Prefix", values.prefix)),
          xml("Status", "Enabled"),
          LIFECYCLE_ACTIONS.map(
            ([action, days]) => values[action] && xml(action, xml(days, values[action])),
          ),
          values.days &&
            xml("Transition", xml("Days", values.days), xml("StorageClass", values.class)),
        ),
      ),
    () => [
      field("id", "Rule name", { required: true }),
      field("prefix", "Prefix", { hint: "Leave empty to select all objects." }),
      LIFECYCLE_ACTIONS.map(([action, , label]) =>
        field(action, `${label} after (days)`, { type: "number", min: 1 }),
      ),
      field("days", "Change the storage class after (days)", { type: "number", min: 0 }),
      field("class", "Storage class", { options: TRANSITION_CLASSES }),
    ],
  );
  const setStatus = (rule, status) => () => {
    const changed = rule.cloneNode(true);
    changed.querySelector("Status").textContent = status;
    return replace(rule, changed);
  };
  const describe = (rule, selector) =>
    all(rule, selector)
      .filter((leaf) => !leaf.children.length && leaf.textContent)
      .map(({ localName, textContent }) =>
        h(
          "p",
          localName.includes("Days")
            ? `After ${count(Number(textContent), "day")}`
            : [muted(`${localName} `), name(textContent)],
        ),
      );
  const rules = async () =>
    table(
      await load(),
      {
        Rule: (rule) => name(text(rule, "ID")),
        State: (rule) => badge(text(rule, "Status").toLowerCase()),
        Filter: (rule) => describe(rule, "Filter *, Prefix"),
        ...Object.fromEntries(
          LIFECYCLE_ACTIONS.map(([action, , label]) => [
            label,
            (rule) => describe(rule, `${action} *`),
          ]),
        ),
        Transitions: (rule) => describe(rule, "Transition *, NoncurrentVersionTransition *"),
        Actions: (rule) =>
          actions(
            text(rule, "Status") === "Enabled"
              ? button("Disable", setStatus(rule, "Disabled"))
              : dangerButton(
                  "Enable",
                  bucket,
                  "The rule starts to delete data.",
                  setStatus(rule, "Enabled"),
                ),
            dangerButton("Delete", text(rule, "ID") || bucket, "The rule stops applying.", () =>
              replace(rule),
            ),
          ),
      },
      empty(
        "No lifecycle rules",
        "Rules delete old objects, versions and unfinished uploads automatically.",
      ),
    );
  return card("Lifecycle rules", add, live(rules));
}

const setLogging = (bucket, enabled) =>
  sendXml("PUT", { bucket }, { logging: true }, xml("BucketLoggingStatus", enabled));

/** Adds a statement that accepts the access logs of `source` to the policy of `target`. */
async function grantLogDelivery(source, target, prefix) {
  const grant = {
    Effect: "Allow",
    Principal: { Service: "logging.s3.amazonaws.com" },
    Action: "s3:PutObject",
    Resource: `arn:aws:s3:::${target}/${prefix}*`,
    Condition: { ArnLike: { "aws:SourceArn": `arn:aws:s3:::${source}` } },
  };
  const isSame = (statement) => JSON.stringify(statement) === JSON.stringify(grant);
  await replaceStatements(target, isSame, grant);
}

function enableLogging(bucket) {
  const fields = [
    field("target", "Target bucket", {
      required: true,
      hint: "A bucket in the same placement. Its policy is extended to allow the delivery.",
    }),
    field("prefix", "Prefix", { value: `${bucket}/` }),
    field("date", "Partition keys by", {
      options: { "": "None", EventTime: "Event time", DeliveryTime: "Delivery time" },
    }),
  ];
  const enable = async ({ target, prefix, date }) => {
    await grantLogDelivery(bucket, target, prefix);
    const format =
      date &&
      xml("TargetObjectKeyFormat", xml("PartitionedPrefix", xml("PartitionDateSource", date)));
    const location = [xml("TargetBucket", target), xml("TargetPrefix", prefix)];
    return setLogging(bucket, xml("LoggingEnabled", location, format));
  };
  dialog("Enable access logs", fields, enable, { label: "Enable" });
}

function settings({ bucket }) {
  const [url, query] = [path`data/${bucket}`, { versioning: true }];
  const setting = (title, state, action, description) =>
    card([title, " ", state && badge(state)], action, h("p.body.muted", description));
  const setVersioning = (status) => () =>
    sendXml("PUT", { bucket }, query, xml("VersioningConfiguration", xml("Status", status)));
  return live(async () => {
    const [configuration, logging, namespace, lock] = await Promise.all([
      getXml({ bucket }, query),
      getXml({ bucket }, { logging: true }),
      get(url),
      lockConfiguration(bucket),
    ]);
    const versioning = text(configuration, "Status").toLowerCase() || "off";
    const { search_index, default_consistency, read_after_create } = namespace;
    const changeLevel = () =>
      dialog("Change consistency", consistencyField(default_consistency), ({ level }) =>
        put(url, { json: { default_consistency: level } }),
      );
    const logTarget = text(logging, "TargetBucket");
    return [
      setting(
        "Versioning",
        versioning,
        versioning === "enabled"
          ? !lock && button("Suspend versioning", setVersioning("Suspended"))
          : button("Enable versioning", setVersioning("Enabled")),
        "Keeps the previous version when an object is overwritten or deleted.",
      ),
      bucketLock(bucket, lock, versioning === "enabled"),
      live(() => publicAccess(bucket)),
      live(() => website(bucket)),
      live(() => cors(bucket)),
      setting(
        "Consistency",
        default_consistency,
        button("Change consistency", changeLevel),
        "Tools that lock by listing objects, such as restic, need strong when they run in several regions.",
      ),
      setting(
        "Read-after-create",
        read_after_create ? "enabled" : "off",
        button(`${read_after_create ? "Disable" : "Enable"} read-after-create`, () =>
          put(url, { json: { read_after_create: !read_after_create } }),
        ),
        "Queries the other regions before an object is reported as missing.",
      ),
      setting(
        "Search index",
        search_index ? "enabled" : "off",
        button(search_index ? "Disable search" : "Enable search", () =>
          put(url, { json: { search_index: !search_index } }),
        ),
        "Indexes tags, metadata, content types, sizes and times. Existing objects are indexed in the background.",
      ),
      setting(
        "Access logs",
        logTarget ? "enabled" : "off",
        logTarget
          ? button("Disable logging", () => setLogging(bucket))
          : button("Enable logging", () => enableLogging(bucket)),
        logTarget
          ? ["Requests are logged to ", name(`${logTarget}/${text(logging, "TargetPrefix")}`), "."]
          : "Records the requests to this bucket as objects in a target bucket.",
      ),
      setting(
        "Delete this bucket",
        null,
        dangerButton(
          "Delete bucket",
          bucket,
          "The bucket and its settings are deleted in every region.",
          () => s3("DELETE", { bucket }).then(() => go("buckets")),
        ),
        "Only an empty bucket can be deleted.",
      ),
    ];
  });
}
