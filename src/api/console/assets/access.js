// The access page: keys and their policies, tenants, quotas and the audit log.

import { PAGE_SIZE, get, path, post, put, remove, state } from "./api.js";
import { bytes, number, prettyJson, time } from "./format.js";
import { nodePicker } from "./jobs.js";
import { kmsKeys } from "./kms.js";
import {
  actions,
  badge,
  button,
  card,
  dangerButton,
  dialog,
  empty,
  field,
  filter,
  h,
  header,
  live,
  meter,
  muted,
  name,
  notice,
  pager,
  showCopyable,
  table,
  tabs,
} from "./ui.js";

const GIB = 2 ** 30;

export function accessPage(params) {
  const { tenant } = state.session;
  return [
    header(
      "Access",
      tenant
        ? `Keys, quotas and activity of the tenant ${tenant}`
        : "Keys, tenants, quotas and activity",
    ),
    !state.hasAccessKeys &&
      notice("warn", [
        "Authentication is not enabled. To use keys and tenants, run ",
        h("code", "atoll key init"),
        " and install auth.key on every node.",
      ]),
    tabs(
      params,
      {},
      { keys, tenants: !tenant && tenants, quotas, encryption_keys: kmsKeys, audit_log: auditLog },
    ),
  ];
}

const showSecret = ({ id, secret }) =>
  showCopyable(
    "New access key",
    "Copy the secret now, because it cannot be shown again.",
    {
      "Access key ID": id,
      "Secret key": secret,
      "Token for the CLI and the HTTP API": `${id}.${secret}`,
    },
  );
const policyField = (policy) =>
  field("policy", "Policy", {
    rows: 6,
    value: policy && prettyJson(policy),
    hint: "Optional AWS-style JSON policy that restricts the role.",
  });
const policyBody = (text) => ({ policy: text.trim() ? JSON.parse(text) : null });

function createKey() {
  dialog(
    "Create key",
    [
      field("name", "Name", { required: true }),
      field("role", "Role", { options: ["reader", "writer", "admin"] }),
      !state.session.tenant &&
        field("tenant", "Tenant", { placeholder: "None: the key applies to the whole cluster" }),
      field("namespaces", "Namespaces and buckets", {
        placeholder: "All",
        hint: "Separate names with commas.",
      }),
      policyField(),
      !state.session.tenant && [
        field("key_id", "Existing access key ID", { placeholder: "None: generate a key" }),
        field("secret", "Existing secret", { type: "password", autocomplete: "new-password" }),
      ],
    ],
    async ({ policy, key_id, secret, ...query }) => {
      const json = { ...policyBody(policy), ...((key_id || secret) && { id: key_id, secret }) };
      const key = await post("cluster/keys", { query, json });
      return key.secret ? showSecret(key) : `Imported ${key.id}`;
    },
    { label: "Create" },
  );
}

function keyActions({ id, name, policies = [] }) {
  const url = path`cluster/keys/${id}`;
  const editPolicy = () =>
    dialog(
      "Edit key policy",
      [
        policies.length > 1 &&
          notice(
            "warn",
            "This key has several policies, from an import or from concurrent changes. Saving replaces all of them.",
          ),
        policyField(policies[0]),
      ],
      ({ policy }) => post(`${url}/policy`, { json: policyBody(policy) }),
    );
  return actions(
    button("Policy", editPolicy),
    dangerButton(
      "Rotate",
      name,
      "The key gets a new secret. The current secret stops working in 24 hours.",
      () => post(`${url}/rotate`).then(showSecret),
    ),
    dangerButton(
      "Revoke",
      name,
      "The key stops working in every region. This cannot be undone.",
      () => post(`${url}/revoke`),
    ),
  );
}

function revokeSessions() {
  const hint =
    "Temporary credentials (temp…), or an access key or user (oidc-…) to end all of its sessions and links.";
  return dialog("End sessions", [field("id", "ID", { required: true, hint })], ({ id }) =>
    post("auth/revoke", { json: { id: id.trim() } }),
  );
}

function keys({ match = "", after = 0 }) {
  const list = async () => {
    const all = state.hasAccessKeys ? (await get("cluster/keys")).keys : [];
    const found = all.filter((key) =>
      [key.name, key.id, key.tenant].some((text) => text?.includes(match)),
    );
    found.sort((one, other) => one.revoked - other.revoked || one.name.localeCompare(other.name));
    const end = Number(after) + PAGE_SIZE;
    return [
      table(
        found.slice(Number(after), end),
        {
          Key: (key) => [h("strong", name(key.name)), h("p.muted", key.id)],
          Tenant: !state.session.tenant && ((key) => key.tenant ?? "–"),
          Role: (key) => [key.role, " ", key.policies && badge("policy")],
          Namespaces: (key) => key.namespaces?.join(", ") ?? "All",
          State: ({ revoked, disabled, expires_at, unconfirmed }) => [
            badge(revoked ? "revoked" : disabled ? "disabled" : "active"),
            !disabled && expires_at && h("p.muted", `Until ${time(expires_at)}`),
            unconfirmed.map(({ region }) => h("p.muted", `Not yet in ${region}`)),
          ],
          Actions: (key) => !key.revoked && keyActions(key),
        },
        empty("No access keys"),
      ),
      pager(end < found.length && end),
    ];
  };
  return card(
    null,
    [
      filter("match", "Filter by name, ID or tenant"),
      state.hasAccessKeys && button("End sessions", revokeSessions),
      state.hasAccessKeys && button("Create key", createKey, "primary"),
    ],
    live(list, 5000),
  );
}

async function editQuota(namespace) {
  const url = path`data/${namespace}`;
  const stored = await get(url);
  const limits = [
    ["quota_bytes", "Storage (GiB)", GIB],
    ["quota_records", "Keys", 1],
  ];
  if (namespace.endsWith("/")) {
    limits.push(
      ["rate", "Requests per second", 1],
      ["max_retention_days", "Longest Object Lock retention (days)", 1, "Cannot be enabled"],
    );
  }
  const current = (key, unit) =>
    stored[key] == null ? "" : String(+(stored[key] / unit).toFixed(9));
  dialog(
    `Limits of ${namespace}`,
    limits.map(([key, label, unit, placeholder = "Unlimited"]) =>
      field(key, label, {
        type: "number",
        min: 0,
        step: "any",
        value: current(key, unit),
        placeholder,
      }),
    ),
    (values) => {
      const changed = limits.filter(([key, , unit]) => values[key] !== current(key, unit));
      return put(url, {
        json: Object.fromEntries(
          changed.map(([key, , unit]) => [
            key,
            values[key] ? Math.round(values[key] * unit) : null,
          ]),
        ),
      });
    },
  );
}

const usageOf = (used, quota, format) =>
  quota == null
    ? [format(used), muted(" of unlimited")]
    : meter(used, quota, `${format(used)} of ${format(quota)}`);
const USAGE_COLUMNS = {
  Storage: (row) => usageOf(row.used_bytes, row.quota_bytes, bytes),
  Keys: (row) => usageOf(row.used_records, row.quota_records, number),
};

function tenants() {
  const create = () =>
    dialog(
      "Create tenant",
      [
        field("tenant", "Tenant name", { required: true }),
        field("name", "Name of its first admin key", { required: true }),
      ],
      (values) => post("cluster/keys", { query: { ...values, role: "admin" } }).then(showSecret),
      { label: "Create" },
    );
  const list = async () => {
    const [{ tenants }, { usage }] = await Promise.all([get("cluster/tenants"), get("data")]);
    const rows = tenants.map((tenant) => ({
      tenant,
      ...(usage.find(({ namespace }) => namespace === `${tenant}/`) ?? {
        used_bytes: 0,
        used_records: 0,
      }),
    }));
    return table(
      rows,
      {
        Tenant: ({ tenant }) => h("strong", tenant),
        ...USAGE_COLUMNS,
        Actions: ({ tenant }) =>
          actions(
            button("Limits", () => editQuota(`${tenant}/`)),
            dangerButton(
              "Drop",
              tenant,
              "All namespaces and buckets of the tenant are deleted, and its keys are revoked.",
              () => remove(path`data/${tenant}%2F`),
            ),
          ),
      },
      empty("No tenants", "Each tenant has separate namespaces, buckets and keys."),
    );
  };
  return card(
    "Tenants",
    state.hasAccessKeys && button("Create tenant", create, "primary"),
    live(list),
  );
}

function quotas() {
  const list = async () =>
    table(
      (await get("data")).usage,
      {
        Name: ({ namespace }) => (namespace === "/" ? h("strong", "Whole tenant") : namespace),
        ...USAGE_COLUMNS,
        Actions: ({ namespace }) =>
          namespace !== "/" && button("Limits", () => editQuota(namespace)),
      },
      empty("No namespaces or buckets yet"),
    );
  return card(`Usage in ${state.topology.region}`, null, live(list));
}

function auditLog({ node: target, after }) {
  const list = async () => {
    const page = await get("cluster/audit/entries", {
      target,
      query: { before: after, reads: "false", limit: PAGE_SIZE },
    });
    if (!page.enabled)
      return empty(
        "The audit log is not enabled on this node",
        "See the [audit] table of regions.toml.",
      );
    return [
      table(
        page.entries,
        {
          Time: (entry) => time(entry.time),
          User: (entry) => [
            name(entry.name ?? entry.who),
            entry.tenant && muted(` of ${entry.tenant}`),
          ],
          Action: (entry) => h("code", entry.action),
          Resource: (entry) => name(entry.resource),
          Outcome: (entry) => entry.outcome,
          Address: (entry) => entry.address,
        },
        empty("No entries on this page"),
      ),
      pager(page.next),
    ];
  };
  return card("Changes and rejected requests", nodePicker(target), live(list));
}
