// The bucket settings for public access and cross-origin requests (CORS).

import { nullIfMissing, state } from "./api.js";
import { duration } from "./format.js";
import { all, getXml, s3, sendXml, text, xml } from "./s3.js";
import {
  actions,
  badge,
  button,
  card,
  dangerButton,
  dialog,
  field,
  h,
  name,
  table,
} from "./ui.js";

/** Identifies the policy statement that the console manages. */
const PUBLIC_READ = "ConsolePublicRead";
const BLOCKS = [
  "BlockPublicAcls",
  "IgnorePublicAcls",
  "BlockPublicPolicy",
  "RestrictPublicBuckets",
];

async function loadPolicy(bucket) {
  const stored = await s3("GET", { bucket }, { query: { policy: true } }).catch(nullIfMissing);
  const policy = stored ? JSON.parse(stored.responseText) : { Version: "2012-10-17" };
  return { ...policy, Statement: [policy.Statement ?? []].flat() };
}

/** Replaces the matching statements of a bucket's policy, and keeps the others. */
export async function replaceStatements(bucket, matches, ...added) {
  const query = { policy: true };
  const policy = await loadPolicy(bucket);
  policy.Statement = [...policy.Statement.filter((statement) => !matches(statement)), ...added];
  return policy.Statement.length
    ? s3("PUT", { bucket }, { query, body: JSON.stringify(policy, null, 2) })
    : s3("DELETE", { bucket }, { query });
}

const isPublicRead = ({ Sid }) => Sid === PUBLIC_READ;

const allowButton = (bucket) =>
  dangerButton(
    "Allow public reads",
    bucket,
    "Anyone can download these objects without a key. Listing and writing still require a key.",
    ({ prefix }) =>
      replaceStatements(bucket, isPublicRead, {
        Sid: PUBLIC_READ,
        Effect: "Allow",
        Principal: "*",
        Action: "s3:GetObject",
        Resource: `arn:aws:s3:::${bucket}/${prefix}*`,
      }),
    () =>
      field("prefix", "Prefix", {
        pattern: "[^*?$]*",
        hint: "Such as images/, without wildcards. Leave empty to select all objects.",
      }),
  );

export async function publicAccess(bucket) {
  const query = { publicAccessBlock: true };
  const [policy, status, block] = await Promise.all([
    loadPolicy(bucket),
    getXml({ bucket }, { policyStatus: true }),
    getXml({ bucket }, query).catch(nullIfMissing),
  ]);
  const blocks = BLOCKS.filter((option) => text(block, option) === "true");
  const isBlocked = blocks.length === BLOCKS.length;
  const isPublic = !isBlocked && text(status, "IsPublic") === "true";
  const grant = policy.Statement.find(isPublicRead);
  const blockAll = () => {
    const options = BLOCKS.map((option) => xml(option, "true"));
    return sendXml("PUT", { bucket }, query, xml("PublicAccessBlockConfiguration", options));
  };
  const describe = () => {
    if (isBlocked) return "Public policies and ACLs have no effect, and new ones are rejected.";
    if (!isPublic) return "Neither the policy nor the ACL of this bucket grants public access.";
    if (!grant) return "The policy or the ACL of this bucket grants public access.";
    const objects = String(grant.Resource).replaceAll("arn:aws:s3:::", "");
    return ["The policy allows anyone to read ", h("code", name(objects)), "."];
  };
  return card(
    ["Public access ", isPublic ? badge("public", "warn") : badge(isBlocked ? "blocked" : "off")],
    [
      grant && button("Stop public reads", () => replaceStatements(bucket, isPublicRead)),
      !grant && !isBlocked && allowButton(bucket),
      !isBlocked && button("Block public access", blockAll),
      blocks.length > 0 &&
        dangerButton("Unblock", bucket, "Existing public policies and ACLs apply again.", () =>
          s3("DELETE", { bucket }, { query }),
        ),
    ],
    h(
      "p.body.muted",
      describe(),
      !isBlocked && blocks.length > 0 && ` These restrictions apply: ${blocks.join(", ")}.`,
      isPublic &&
        state.session.tenant &&
        " S3 clients without a key reach a tenant's bucket only if global bucket names are enabled.",
      state.session.kind === "anonymous" &&
        " This cluster also accepts requests without a key, regardless of this setting.",
    ),
  );
}

/** The lists in a CORS rule: element, label and options of the form field. */
const CORS_LISTS = [
  ["AllowedOrigin", "Origins", { required: true, hint: "Such as https://app.example.org, or *" }],
  ["AllowedMethod", "Methods", { required: true, value: "GET, HEAD", hint: "Or PUT, POST, DELETE" }],
  ["AllowedHeader", "Request headers", { value: "*" }],
  ["ExposeHeader", "Exposed headers", { value: "ETag", hint: "Multipart uploads need ETag." }],
];

const valuesOf = (rule, element) => all(rule, element).map(({ textContent }) => textContent);

function corsRule(values, id) {
  const list = (element) => values[element].split(/[\s,]+/).filter(Boolean);
  values.AllowedMethod = values.AllowedMethod.toUpperCase();
  // The server accepts any text, but browsers send an origin with a scheme and without a path.
  const pattern = /^(\*[^/]*|null|.+:\/\/[^/]+)$/;
  const invalid = list("AllowedOrigin").find((origin) => !pattern.test(origin));
  if (invalid)
    throw new Error(`${invalid} is not an origin. Use https://HOST, without a final slash.`);
  return xml(
    "CORSRule",
    id && xml("ID", id),
    CORS_LISTS.flatMap(([element]) => list(element).map((value) => xml(element, value))),
    values.seconds && xml("MaxAgeSeconds", values.seconds),
  );
}

export async function cors(bucket) {
  const query = { cors: true };
  const load = async () => all(await getXml({ bucket }, query).catch(nullIfMissing), "CORSRule");
  // The first matching rule applies, so an edited rule keeps its position.
  const replace = async (old, ...added) => {
    const rules = await load();
    const index = old ? rules.findIndex((rule) => rule.isEqualNode(old)) : rules.length;
    if (index < 0)
      throw new Error("Nothing was saved, because the rule has changed. Reload the page.");
    rules.splice(index, 1, ...added);
    return rules.length
      ? sendXml("PUT", { bucket }, query, xml("CORSConfiguration", rules))
      : s3("DELETE", { bucket }, { query });
  };
  const edit = (rule) => () =>
    dialog(
      rule ? "Edit CORS rule" : "Add CORS rule",
      [
        h("p", "Separate values with commas."),
        CORS_LISTS.map(([element, label, options]) => {
          const value = rule ? valuesOf(rule, element).join(", ") : options.value;
          return field(element, label, { ...options, value });
        }),
        field("seconds", "Cache preflight responses for (seconds)", {
          type: "number",
          min: 0,
          value: text(rule, "MaxAgeSeconds"),
        }),
      ],
      (values) => replace(rule, corsRule(values, text(rule, "ID"))),
    );
  const listColumns = CORS_LISTS.map(([element, label]) => [
    label,
    (rule) => name(valuesOf(rule, element).join(", ")),
  ]);
  const rules = await load();
  return card(
    ["CORS ", badge(rules.length ? "enabled" : "off")],
    button("Add CORS rule", edit(null)),
    table(
      rules,
      {
        ...Object.fromEntries(listColumns),
        Cached: (rule) => valuesOf(rule, "MaxAgeSeconds").map((age) => duration(1000 * age)),
        Actions: (rule) =>
          actions(
            button("Edit", edit(rule)),
            dangerButton("Delete", bucket, "The rule stops applying.", () => replace(rule)),
          ),
      },
      h("p.body.muted", "Allows web applications on other origins to use this bucket."),
    ),
  );
}
