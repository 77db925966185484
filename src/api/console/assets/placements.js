// The placements page, and the placement controls of other pages.

import { get, path, placementNames, put, regionNames, remove } from "./api.js";
import { count } from "./format.js";
import {
  badge,
  button,
  card,
  dangerButton,
  dialog,
  empty,
  field,
  h,
  header,
  live,
  muted,
  picker,
  table,
} from "./ui.js";

const TRANSIT = {
  proxy: "Other regions forward requests without storing them",
  redirect: "Other regions redirect clients",
};
const urlOf = (placement) => path`cluster/placements/${placement}`;
const memberUrl = (placement, region) => urlOf(placement) + path`/regions/${region}`;
const transitField = (value) => field("transit", "Transit", { options: TRANSIT, value });
const hasPlacements = () => placementNames().length > 0;
const named = () => Object.fromEntries(placementNames().map((name) => [name, name]));

/** Selects the placement of a new namespace or bucket. */
export const placementField = () =>
  hasPlacements() &&
  field("placement", "Placement", {
    options: { "": "Default", global: "All regions", ...named() },
    value: "",
    hint: "Data cannot move to another placement. The default is all regions, unless your tenant is restricted.",
  });

/** Selects the placement that a page describes. */
export const placementPicker = (value = "") =>
  hasPlacements() && picker("placement", "Placement", { "": "Global data", ...named() }, value);

/** Returns the table column for rows of the namespace list. */
export const placementColumn = () =>
  hasPlacements() && (({ namespace, placement }) => placement ?? muted(namespace && "All regions"));

export function placementsPage() {
  const list = async () => {
    const { placements } = await get("cluster/placements");
    return placements.length
      ? placements.map(placementCard)
      : h(".card", empty("No placements", "Every region stores all data."));
  };
  return [
    header(
      "Placements",
      "Confine namespaces and buckets to a set of regions",
      button("Create placement", create, "primary"),
    ),
    live(list, 2000),
  ];
}

function create() {
  dialog(
    "Create placement",
    [
      field("placement", "Name", { required: true, hint: "Must differ from all region names." }),
      field("regions", "Regions", {
        required: true,
        hint: `Separate with commas. Available: ${regionNames().join(", ")}`,
      }),
      transitField(),
    ],
    async ({ placement, regions, transit }) => {
      // The request would change the transit mode of an existing placement.
      if (placementNames().includes(placement))
        throw new Error(`The placement ${placement} already exists. Choose another name.`);
      return put(urlOf(placement), {
        json: { regions: regions.split(/[\s,]+/).filter(Boolean), transit },
        headers: { "Atoll-Timeout-Ms": "25000" },
      });
    },
    { label: "Create" },
  );
}

function placementCard({ name, transit, partitions, regions, namespaces, deleting }) {
  const members = regions.map((member) => member.name);
  const others = regionNames().filter((region) => !members.includes(region));
  const add = () =>
    dialog(
      `Add a region to ${name}`,
      field("region", "Region", { options: others, hint: "The region receives a full copy." }),
      ({ region }) => put(memberUrl(name, region)),
      { label: "Add" },
    );
  const edit = () =>
    dialog(`Edit ${name}`, transitField(transit), (values) =>
      put(urlOf(name), { json: { regions: members, ...values } }),
    );
  const removal = (member) =>
    dangerButton(
      "Remove",
      member.name,
      `The region deletes its copy of ${name}.`,
      (query) => remove(memberUrl(name, member.name), { query: { force: query.force } }),
      () =>
        field("force", "Unreplicated writes", {
          options: { "": "Replicate them first", true: "Abandon them, because the region is lost" },
        }),
    );
  const summary = [count(namespaces, "namespace"), count(partitions, "partition"), TRANSIT[transit]];
  return h(
    "",
    { "data-key": name },
    card(
      [name, " ", deleting && badge("deleting", "warn")],
      [
        others.length > 0 && button("Add region", add),
        button("Edit", edit),
        dangerButton("Delete", name, "No namespace, bucket or tenant may use the placement.", () =>
          remove(urlOf(name)),
        ),
      ],
      h("p.body.muted", summary.join(" · ")),
      table(
        regions,
        {
          Region: (member) => h("strong", member.name),
          State: (member) => badge(member.state),
          Actions: removal,
        },
        empty("The last copy was evicted", "Add a region, then restore or open the placement."),
      ),
    ),
  );
}
