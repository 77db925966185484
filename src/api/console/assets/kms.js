// The KMS keys for S3 server-side encryption.

import { get, path, post, put, remove, state } from "./api.js";
import { time } from "./format.js";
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
  live,
  table,
} from "./ui.js";

const TONES = { disabled: "warn", unreadable: "bad" };
const urlOf = (name) => path`cluster/kms/keys/${name}`;

export function kmsKeys({ tenant }) {
  // Only cluster admins may select a tenant.
  const query = { tenant: state.session.tenant ? undefined : tenant };
  const create = () =>
    dialog(
      "Create KMS key",
      field("name", "Name", { required: true, hint: "S3 clients send the name as the key ID." }),
      ({ name }) => put(urlOf(name), { query }),
      { label: "Create" },
    );
  const change = (label, name) =>
    button(label, () => post(`${urlOf(name)}/${label.toLowerCase()}`, { query }));
  const list = async () =>
    table(
      (await get("cluster/kms/keys", { query })).keys,
      {
        Name: ({ name }) => h("code", name),
        State: (key) => badge(key.state, TONES[key.state]),
        Created: ({ created_at }) => time(created_at),
        Actions: (key) =>
          key.state !== "destroyed" &&
          actions(
            change(key.state === "disabled" ? "Enable" : "Disable", key.name),
            dangerButton(
              "Destroy",
              key.name,
              "All objects that are encrypted with this key become permanently unreadable.",
              () => remove(urlOf(key.name), { query }),
            ),
          ),
      },
      empty("No KMS keys yet", "KMS keys encrypt the S3 objects that are uploaded with SSE-KMS."),
    );
  return card(
    "KMS keys",
    [!state.session.tenant && filter("tenant", "Tenant"), button("Create KMS key", create)],
    live(list),
  );
}
