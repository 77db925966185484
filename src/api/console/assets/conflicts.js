// The conflicts page, which compares each losing version with the current value.

import { get, nullIfMissing, parseExactly, path, post, regionsOf, state } from "./api.js";
import { diff } from "./diff.js";
import { bytes, describeData, fromBase64, time } from "./format.js";
import { placementPicker } from "./placements.js";
import { readValue } from "./record.js";
import { keyLink } from "./records.js";
import { s3 } from "./s3.js";
import {
  badge,
  button,
  card,
  code,
  empty,
  filter,
  h,
  header,
  live,
  muted,
  name,
  pager,
  picker,
} from "./ui.js";

/** Each conflict needs a request for the current value. */
const PAGE_SIZE = 10;
const DELETED = "(deleted)";

export function conflictsPage({ region = state.topology.region, placement, namespace, after }) {
  const regions = regionsOf(placement);
  const target = regions.includes(region) ? region : regions[0];
  const list = async () => {
    const page = await get("cluster/conflicts", {
      target,
      placement,
      query: { namespace, after, order: "newest", limit: PAGE_SIZE },
    });
    const none = empty(
      "No conflicts",
      "When regions write the same key concurrently, the losing version is kept here.",
    );
    return [
      page.conflicts.length
        ? page.conflicts.map((conflict) => conflictCard(conflict, target))
        : h(".card", none),
      pager(page.next),
    ];
  };
  return [
    header(
      "Conflicts",
      "Versions that lost to a concurrent write, newest first",
      filter("namespace", "Namespace"),
      placementPicker(placement),
      picker("region", "Region", regions, target),
    ),
    // No polling, because a new conflict would move the buttons under the pointer.
    live(list),
  ];
}

function conflictCard(conflict, target) {
  const { id, namespace, type, field, reason, lost_at } = conflict;
  const isSystem = namespace.startsWith("_");
  const restore = () =>
    post("cluster/conflicts/restore", { target, query: { id } }).then(
      () => "Restored the losing version",
    );
  return h(
    "",
    { "data-key": id },
    card(
      [
        namespace,
        " / ",
        isSystem ? name(conflict.key) : keyLink(conflict),
        ["map", "sorted_set"].includes(type) && [" / ", name(field)],
        " ",
        badge(reason),
      ],
      [muted(time(lost_at)), !isSystem && button("Restore losing version", restore, "primary")],
      isSystem
        ? h("p.body.muted", "A setting was changed concurrently. Check its current value.")
        : live(() => comparison(conflict, target)),
    ),
  );
}

/** Returns the text and the version of the visible value, which may be newer than the winner. */
async function currentValue({ namespace, type, key, field }, target) {
  if (type === "object") {
    if (namespace.includes("/"))
      return { text: "Sign in as a user of this tenant to see the object." };
    const head = await s3("HEAD", { bucket: namespace, key }).catch(nullIfMissing);
    return {
      text: head
        ? describeObject(
            head.getResponseHeader("Content-Type"),
            Number(head.getResponseHeader("Content-Length")),
          )
        : DELETED,
    };
  }
  const url = path`data/${namespace}/${type}s/${key}` + (field ? path`/${field}` : "");
  const newest = (await readValue(url, target)).versions.at(-1);
  if (!newest) return { text: DELETED };
  const text = describeData(newest.data);
  const isScore = type === "sorted_set";
  return {
    text: isScore ? JSON.stringify(parseExactly(text).score) : text,
    version: newest.version,
  };
}

const describeObject = (type, size) => `Type: ${type ?? "unknown"}\nSize: ${bytes(size)}`;

async function comparison(conflict, target) {
  const { type, value_base64, content_type, size, winner, loser } = conflict;
  const current = await currentValue(conflict, target);
  const lost =
    value_base64 === null
      ? DELETED
      : type === "object"
        ? describeObject(content_type, size)
        : describeData(fromBase64(value_base64));
  const [left, right] = diff(current.text, lost);
  const side = (tone, title, version, content) =>
    h(
      `.stack.${tone}`,
      h(".actions", badge(title, tone), version && h("code", version)),
      code(content),
    );
  return h(
    ".body.columns",
    side(
      "good",
      current.version === winner ? "winning_version" : "current_value",
      current.version,
      left,
    ),
    side("bad", "losing_version", loser, right),
  );
}
