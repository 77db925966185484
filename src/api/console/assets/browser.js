// The object browser: one directory of a bucket, with sorting and selection.

import { PAGE_SIZE, canWrite } from "./api.js";
import { deleteButton, downloadButton } from "./bulk.js";
import { bytes, number, time, visible } from "./format.js";
import { listObjects } from "./s3.js";
import {
  actions,
  button,
  card,
  dialog,
  empty,
  field,
  filter,
  go,
  h,
  hrefWith,
  icon,
  link,
  live,
  muted,
  name,
  notice,
  pager,
  patch,
  table,
} from "./ui.js";
import { acceptDrops, uploadButton } from "./uploads.js";

/** S3 lists only by ascending name. Other orders need all entries, at one request per thousand. */
const SORTED_ENTRIES_MAX = 20_000;
const SORT_KEYS = { Name: "name", Size: "size", Modified: "modified" };

const idOf = (entry) => entry.key ?? entry.prefix;

/** Creates the browser. `sort` is one of `SORT_KEYS`, with a leading `-` for descending order. */
export function objectBrowser({ bucket, prefix = "", starts = "", sort = "name", after }) {
  const selected = new Set();
  let page;
  const select = (entries, isSelected) => {
    for (const entry of entries) selected[isSelected ? "add" : "delete"](idOf(entry));
    patch(view, render());
  };
  const checkbox = (label, entries) =>
    h("input", {
      type: "checkbox",
      "aria-label": label,
      checked: entries.every((entry) => selected.has(idOf(entry))),
      onchange: (event) => select(entries, event.target.checked),
    });
  const nameCell = (entry) => {
    const label = idOf(entry).slice(prefix.length) || "(directory marker)";
    const target = entry.key ? { key: entry.key } : { prefix: entry.prefix, sort };
    return [
      checkbox(`Select ${visible(label)}`, [entry]),
      link([icon(entry.key ? "file" : "directory"), name(label)], "buckets", { bucket, ...target }),
    ];
  };
  const toolbar = () => {
    const entries = page.entries.filter((entry) => selected.has(idOf(entry)));
    const summary = entries.length ? `${entries.length} selected` : "Select all on this page";
    return h(
      "header.selection",
      h("label", checkbox("Select all on this page", page.entries), muted(summary)),
      entries.length
        ? actions(
            downloadButton("Download as ZIP", bucket, prefix, entries),
            canWrite() && deleteButton(bucket, prefix, entries),
          )
        : !starts && downloadButton("Download directory", bucket, prefix, [{ prefix }]),
    );
  };
  const render = () => [
    page.warning && notice("warn", page.warning),
    page.entries.length > 0 && toolbar(),
    table(
      page.entries,
      {
        Name: nameCell,
        Size: (entry) => entry.key && bytes(entry.size),
        Modified: (entry) => entry.key && time(entry.modified),
      },
      empty("No objects here", canWrite() && "Drop files or directories here, or choose Upload."),
      (label) => sortHeading(label, sort),
    ),
    pager(page.next),
  ];
  const view = live(async () => {
    const query = { prefix: prefix + starts, delimiter: "/" };
    page = await (sort === "name"
      ? listObjects(bucket, { ...query, "max-keys": PAGE_SIZE }, after)
      : sortedPage(bucket, query, sort, Number(after) || 0));
    // An object that is deleted and uploaded again must not reappear as selected.
    const listed = new Set(page.entries.map(idOf));
    for (const id of selected) if (!listed.has(id)) selected.delete(id);
    return render();
  });
  const element = card(
    null,
    [
      filter("starts", "Filter by prefix"),
      canWrite() && button("New directory", () => newDirectory(bucket, prefix)),
      canWrite() && uploadButton(bucket, prefix),
    ],
    view,
  );
  if (canWrite()) acceptDrops(element, bucket, prefix);
  return element;
}

function sortHeading(label, sort) {
  const key = SORT_KEYS[label];
  const direction = sort === key ? "ascending" : sort === `-${key}` && "descending";
  // The first click on a size or a time shows the largest or newest objects.
  const descends = direction ? direction === "ascending" : key !== "name";
  const href = hrefWith({ sort: descends ? `-${key}` : key });
  const arrow = direction && icon(direction);
  return h("th", { scope: "col", "aria-sort": direction }, h("a", { href }, label, arrow));
}

/** Sorts the whole directory, with subdirectories first, and returns the page at `offset`. */
async function sortedPage(bucket, query, sort, offset) {
  const entries = [];
  let cursor;
  do {
    const page = await listObjects(bucket, query, cursor);
    entries.push(...page.entries);
    cursor = page.next;
  } while (cursor && entries.length < SORTED_ENTRIES_MAX);
  if (sort === "-name") entries.reverse();
  const sign = sort.startsWith("-") ? -1 : 1;
  const value = (entry) => sign * (entry[sort.replace("-", "")] ?? 0);
  entries.sort((one, other) => !other.key - !one.key || value(one) - value(other));
  const end = offset + PAGE_SIZE;
  return {
    entries: entries.slice(offset, end),
    next: end < entries.length && end,
    warning:
      cursor &&
      `This order covers only the first ${number(entries.length)} names in the directory. ` +
        "Filter by prefix, or use the Search tab.",
  };
}

const newDirectory = (bucket, prefix) =>
  dialog(
    "New directory",
    field("directory", "Name", {
      required: true,
      hint: "A directory exists as long as it contains an object.",
    }),
    ({ directory }) => go("buckets", { bucket, prefix: prefix + directory.replace(/\/?$/, "/") }),
    { label: "Open" },
  );
