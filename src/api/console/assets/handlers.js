// The merge handlers that are available to a namespace.

import { get, isAdmin, path, post, put, remove, state } from "./api.js";
import { bytes, describeData, fromBase64, toBase64, truncate } from "./format.js";
import {
  actions,
  button,
  card,
  code,
  dangerButton,
  dialog,
  facts,
  field,
  h,
  live,
  muted,
  table,
} from "./ui.js";

const urlOf = (handler) => path`cluster/handlers/${handler}`;

export function handlersCard(namespace) {
  if (!isAdmin() || state.session.has_policy || state.session.namespaces) return null;
  // Only cluster admins see the tenant prefix, and only they may select a tenant.
  const query = { tenant: namespace.split("/").at(-2) };
  const removal = (name) =>
    dangerButton("Remove", name, "The module is removed in every region.", () =>
      remove(urlOf(name), { query }),
    );
  const list = async () => {
    const { built_in, modules } = await get("cluster/handlers", { query });
    return table([...modules, ...built_in.map((name) => ({ name }))], {
      Policy: ({ name }) => h("code", `custom:${name}`),
      Module: ({ sha256, size_bytes }) =>
        sha256 ? [h("code", sha256.slice(0, 16)), ` · ${bytes(size_bytes)}`] : muted("Built in"),
      "Used by": ({ namespaces }) => namespaces?.join(", "),
      Actions: ({ name, sha256 }) =>
        actions(
          button("Test", () => test(name, query)),
          sha256 && removal(name),
        ),
    });
  };
  return card(
    "Merge handlers",
    button("Upload handler", () => upload(query)),
    live(list),
  );
}

function upload(query) {
  dialog(
    "Upload a merge handler",
    [
      field("handler", "Name", {
        required: true,
        hint: "An existing handler with this name is replaced in all of its namespaces.",
      }),
      field("body", "WebAssembly module", { type: "file", accept: ".wasm", required: true }),
    ],
    ({ handler, body }) =>
      put(urlOf(handler), { query, body, headers: { "Content-Type": "application/wasm" } }),
    { label: "Upload" },
  );
}

function test(name, query) {
  const run = async ({ handler, values }) => {
    const values_base64 = values
      .trim()
      .split(/\r?\n/)
      .map((line) => toBase64(new TextEncoder().encode(line)));
    const report = await post(`${urlOf(handler)}/test`, { query, json: { values_base64 } });
    if (report.error) throw new Error(`The handler failed, because ${report.error.detail}.`);
    const verdict = (holds) => (holds ? "Yes" : "No");
    dialog("Merged value", [
      code(truncate(describeData(fromBase64(report.value_base64)), 20_000)),
      facts({
        Deterministic: verdict(report.deterministic),
        "Order-independent": verdict(report.order_independent),
        Idempotent: verdict(report.idempotent),
      }),
    ]);
  };
  dialog(
    "Test a merge handler",
    [
      field("handler", "Handler", { value: name, required: true }),
      field("values", "Siblings", {
        rows: 6,
        required: true,
        hint: "At least two values, one per line, oldest first.",
      }),
    ],
    run,
    { label: "Run" },
  );
}
