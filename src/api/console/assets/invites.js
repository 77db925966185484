// Invites, with which new nodes and regions join the cluster.

import { get, post, regionNames, remove } from "./api.js";
import { time } from "./format.js";
import { badge, button, card, dialog, empty, field, h, showCopyable, table } from "./ui.js";

export async function invitesCard() {
  const { enabled, invites } = await get("cluster/invites");
  if (!enabled) return [];
  return card(
    "Invites",
    button("Invite node", invite, "primary"),
    table(
      invites.filter(({ state }) => state === "open" || state === "joining"),
      {
        ID: ({ id }) => h("code", id),
        Region: ({ region }) => region,
        Node: ({ node }) => node ?? "–",
        State: ({ state }) => badge(state),
        Expires: ({ expires_at }) => time(expires_at),
        Actions: ({ id }) => button("Revoke", () => remove(`cluster/invites/${id}`), "danger"),
      },
      empty("No open invites", "Invite a machine to add a node or a region."),
    ),
  );
}

function invite() {
  const hint = `A new name creates a region. Existing regions: ${regionNames().join(", ")}.`;
  const create = async (query) => {
    const { token, expires_at } = await post("cluster/invites", { query });
    showCopyable(
      "Run this command on the new machine",
      `The token works once, until ${time(expires_at)}. It gives full access to the cluster.`,
      { Command: `atoll serve /srv/atoll --join ${token}` },
    );
  };
  const fields = [field("region", "Region", { required: true, hint })];
  dialog("Invite node", fields, create, { label: "Create token" });
}
