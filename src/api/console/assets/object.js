// The page of one object: preview, properties, tags, versions and share links.

import { PAGE_SIZE, canWrite, nullIfMissing, path, post } from "./api.js";
import { bytes, time } from "./format.js";
import { versionLock } from "./lock.js";
import { preview } from "./preview.js";
import { all, decodedKey, getXml, s3, s3Url, sendXml, text, xml } from "./s3.js";
import {
  actions,
  badge,
  button,
  card,
  dangerButton,
  dialog,
  empty,
  facts,
  field,
  go,
  h,
  header,
  link,
  live,
  name,
  pager,
  showCopyable,
  table,
} from "./ui.js";

export function breadcrumbs(bucket, prefix) {
  const directories = [...prefix.matchAll(/([^/]*)\//g)].map(({ 0: segment, 1: label, index }) => [
    " / ",
    link(name(label || "(empty)"), "buckets", { bucket, prefix: prefix.slice(0, index) + segment }),
  ]);
  return [link("Buckets", "buckets"), " / ", link(bucket, "buckets", { bucket }), directories];
}

export function objectPage({ bucket, key, version, after }) {
  const object = { bucket, key, version };
  const prefix = key.slice(0, key.lastIndexOf("/") + 1);
  const fileName = key.slice(prefix.length) || key;
  return [
    header(
      name(fileName),
      breadcrumbs(bucket, prefix),
      h("a.button.primary", { href: s3Url(object), download: fileName }, "Download"),
      button("Share", () => share(object)),
      canWrite() &&
        !version &&
        dangerButton(
          "Delete",
          fileName,
          "The object is deleted in every region. A versioned bucket keeps its earlier versions.",
          () => s3("DELETE", object).then(() => go("buckets", { bucket, prefix })),
        ),
    ),
    live(() => details(object)),
    card(
      "Versions",
      null,
      live(() => versionsTable({ bucket, key, after })),
    ),
  ];
}

async function details(object) {
  const head = await s3("HEAD", object)
    .catch(nullIfMissing)
    .catch((error) => (error.status === 400 ? error : Promise.reject(error)));
  if (head instanceof Error)
    return h(
      ".card",
      empty(
        "This object cannot be displayed",
        "If it is encrypted with a customer-provided key, use an S3 client that has the key.",
      ),
    );
  if (!head)
    return h(
      ".card",
      empty(
        "This object does not exist",
        "It may have been deleted, or may not have been replicated yet.",
      ),
    );
  const [size, type, modified, etag] = [
    "Content-Length",
    "Content-Type",
    "Last-Modified",
    "ETag",
  ].map((header) => head.getResponseHeader(header));
  const metadata = [...head.getAllResponseHeaders().matchAll(/^x-amz-meta-(.*?): (.*)$/gm)].map(
    ([, key, value]) => [`meta.${key}`, name(decodeMetadata(value))],
  );
  return h(
    ".split",
    { "data-key": `${etag} ${type}` },
    card(
      "Preview",
      null,
      // Browsers cannot decode a range of a compressed response.
      head.getResponseHeader("Content-Encoding")
        ? empty("This object is compressed", "Download it to see its content.")
        : preview(object, Number(size), type),
    ),
    h(
      ".stack",
      card(
        "Properties",
        null,
        h(
          ".body",
          facts({
            Size: bytes(Number(size)),
            Type: type,
            Modified: time(modified),
            ETag: h("code", etag?.replaceAll('"', "")),
            Version: object.version,
            "Storage class": head.getResponseHeader("x-amz-storage-class"),
            "Restored until": head.getResponseHeader("x-amz-restore")?.match(/date="(.*)"/)?.[1],
            Encryption: head.getResponseHeader("x-amz-server-side-encryption"),
            "KMS key": head.getResponseHeader("x-amz-server-side-encryption-aws-kms-key-id"),
            ...Object.fromEntries(metadata),
          }),
        ),
      ),
      live(() => tags(object)),
      live(() => versionLock(object)),
    ),
  );
}

/** Decodes the encoded words (RFC 2047) in which S3 returns non-ASCII metadata. */
const decodeMetadata = (value) =>
  value.replace(
    /=\?UTF-8\?B\?((?:[a-z\d+/]{4})*(?:[a-z\d+/]{2}==|[a-z\d+/]{3}=)?)\?= ?/gi,
    (_, word) =>
      new TextDecoder().decode(Uint8Array.from(atob(word), (byte) => byte.charCodeAt(0))),
  );

async function tags(object) {
  const query = { tagging: true };
  const load = async () => all(await getXml(object, query), "Tag");
  const replace = async (key, added) =>
    sendXml(
      "PUT",
      object,
      query,
      xml(
        "Tagging",
        xml(
          "TagSet",
          (await load()).filter((tag) => text(tag, "Key") !== key),
          added,
        ),
      ),
    );
  const set = () =>
    dialog(
      "Set tag",
      [field("key", "Key", { required: true }), field("value", "Value")],
      ({ key, value }) => replace(key, xml("Tag", xml("Key", key), xml("Value", value))),
    );
  return card(
    "Tags",
    canWrite() && button("Set tag", set),
    table(
      await load(),
      {
        Key: (tag) => name(text(tag, "Key")),
        Value: (tag) => name(text(tag, "Value")),
        Actions:
          canWrite() &&
          ((tag) =>
            dangerButton("Remove", text(tag, "Key"), "The tag is removed from this version.", () =>
              replace(text(tag, "Key")),
            )),
      },
      empty("No tags"),
    ),
  );
}

function share({ bucket, key, version }) {
  const options = { 900: "15 minutes", 3600: "1 hour", 43200: "12 hours" };
  dialog(
    "Share",
    field("seconds", "Valid for", { options, value: "3600" }),
    async ({ seconds }) => {
      const { url, expires_at } = await post("auth/presign", {
        json: { bucket, key, version_id: version, seconds: Number(seconds) },
      });
      showCopyable(
        "Share link",
        `Anyone with this link can download the object until ${time(expires_at)}.`,
        { Link: url },
      );
    },
    { label: "Create link" },
  );
}

/** Lists the versions of one `key`, or of all keys with `prefix`, including deleted objects. */
export async function versionsTable({ bucket, key, prefix = key, after }) {
  const [keyMarker, versionMarker] = JSON.parse(after ?? "[]");
  const page = await getXml(
    { bucket },
    {
      versions: true,
      "encoding-type": "url",
      prefix,
      "max-keys": PAGE_SIZE,
      "key-marker": keyMarker,
      "version-id-marker": versionMarker,
    },
  );
  const isSelected = (listed) => listed && (!key || listed === key);
  const rows = all(page, "Version, DeleteMarker").map((entry) => ({
    object: { bucket, key: decodedKey(entry, "Key"), version: text(entry, "VersionId") },
    isMarker: entry.localName === "DeleteMarker",
    isLatest: text(entry, "IsLatest") === "true",
    size: Number(text(entry, "Size")),
    modified: text(entry, "LastModified"),
  }));
  const restore = ({ key, version }) =>
    s3(
      "PUT",
      { bucket, key },
      { headers: { "x-amz-copy-source": path`/${bucket}/${key}?versionId=${version}` } },
    );
  const next = [decodedKey(page, "NextKeyMarker"), text(page, "NextVersionIdMarker")];
  return [
    table(
      rows.filter(({ object }) => isSelected(object.key)),
      {
        Key:
          !key && (({ object }) => link(name(object.key), "buckets", { bucket, key: object.key })),
        Version: ({ object, isMarker }) =>
          isMarker
            ? object.version
            : link(object.version === "null" ? "Unversioned" : object.version, "buckets", object),
        State: ({ isMarker, isLatest }) =>
          badge(isMarker ? "delete_marker" : isLatest ? "current" : "noncurrent"),
        Size: (row) => !row.isMarker && bytes(row.size),
        Modified: (row) => time(row.modified),
        Actions:
          canWrite() &&
          (({ object, isMarker, isLatest }) =>
            actions(
              !isMarker && !isLatest && button("Restore", () => restore(object)),
              dangerButton(
                "Delete version",
                object.key,
                `Version ${object.version} is deleted permanently.`,
                () => s3("DELETE", object),
              ),
            )),
      },
      empty("No versions"),
    ),
    pager(isSelected(next[0]) && JSON.stringify(next)),
  ];
}
